#!/bin/sh
# Stands in for LVM's commands on a kernel without the device mapper. A volume is a loop device on a file in /srv/lvm,
# with old data in it. The group is called "shm", so that its links lie in /dev/shm and /dev stays as it is.
set -e
case ${0##*/} in
vgs) printf '  4194304\t67108864\n' ;;
lvs) ls /srv/lvm ;;
lvcreate)
  yes old | head -c "${5%b}" >"/srv/lvm/$3"
  ln -s "$(losetup --find --show "/srv/lvm/$3")" "/dev/shm/$3" ;;
lvrename) mv "/srv/lvm/$2" "/srv/lvm/$3" && mv "/dev/shm/$2" "/dev/shm/$3" ;;
lvremove) losetup --detach "/dev/$2" && rm "/dev/$2" "/srv/lvm/${2#*/}" ;;
esac
