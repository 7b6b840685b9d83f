#!/bin/bash
# Installs a Debian host into a folder, with KVM, libvirt and AppArmor as Debian sets them up.
#   install-debian.sh CODENAME ROOT
set -euo pipefail
# A mount namespace of our own, so that no mount outlives the script.
[ -n "${IS_PRIVATE:-}" ] || IS_PRIVATE=1 exec unshare --mount "$0" "$@"
CODENAME=$1 ROOT=$2
HOST=(linux-image-amd64 systemd-sysv udev dbus apparmor openssh-server lvm2 libvirt-daemon-system virtinst
  qemu-system-x86 qemu-utils swtpm swtpm-tools ovmf)
FOR_THE_GUEST=(busybox-static cpio fdisk syslinux mtools dosfstools systemd-boot-efi)
# Recommended packages come along, as they do for a person. Only those for a desktop are left out.
LEFT_OUT=(virt-viewer- qemu-system-gui-)

export DEBIAN_FRONTEND=noninteractive LC_ALL=C
debootstrap "$CODENAME" "$ROOT" ${MIRROR:+"$MIRROR"}
mount -t proc proc "$ROOT/proc"
cp /etc/hosts "$ROOT/etc/hosts"
# No service starts while packages are installed.
printf '#!/bin/sh\nexit 101\n' >"$ROOT/usr/sbin/policy-rc.d"
chmod +x "$ROOT/usr/sbin/policy-rc.d"
chroot "$ROOT" apt-get update
chroot "$ROOT" apt-get install -y -o Dpkg::Options::=--force-unsafe-io "${HOST[@]}" "${FOR_THE_GUEST[@]}" "${LEFT_OUT[@]}"
chroot "$ROOT" sh -ec 'mkdir /srv/guest-packages && cd /srv/guest-packages
  apt-get download qemu-guest-agent "$(apt-cache depends linux-image-cloud-amd64 | awk "/Depends: linux-image/ { print \$2 }")"
  apt-get clean'
rm "$ROOT/usr/sbin/policy-rc.d"
