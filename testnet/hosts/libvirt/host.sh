#!/bin/bash
# Becomes a libvirt host of its own on this machine:  unshare --mount --net --uts host.sh FOLDER UUID PACKAGES SHARED...
# Its root is PACKAGES (host-root.ts), with this machine's folders SHARED in it. What it writes is in memory, and ends with it.
set -e
folder=$1 uuid=$2 packages=$3 root=$1/root
shift 3
PATH=$PATH:/usr/sbin:/sbin
mount --make-rprivate /
mkdir -p "$folder"/{layer,root,run}
mount -t tmpfs layer "$folder/layer"
mkdir "$folder"/layer/{upper,work}
mount -t overlay -o "lowerdir=$packages,upperdir=$folder/layer/upper,workdir=$folder/layer/work" overlay "$root"
for shared in /proc /dev "$@"; do
  if [ -d "$shared" ]; then mkdir -p "$root$shared"; elif [ ! -e "$root$shared" ]; then install -D /dev/null "$root$shared"; fi
  mount --rbind "$shared" "$root$shared"
done
# The guests are emulated. Where only root may use KVM, libvirt would examine its QEMU anew for each command, for half a minute.
if [ -e /dev/kvm ]; then install -m 0 /dev/null "$folder/layer/no-kvm" && mount --bind "$folder/layer/no-kvm" "$root/dev/kvm"; fi
mount -t sysfs sys "$root/sys"
mount -t tmpfs run "$root/run"
mkdir -p "$root"/run/{lock,libvirt} "$root"/var/lib/libvirt/{images,swtpm,qemu/nvram} "$root/etc/libvirt/hooks/qemu.d"
# `virsh migrate` on another host reaches this host's libvirt there.
mount --bind "$folder/run" "$root/run/libvirt"
mount -t tmpfs -o size=512m,mode=711 images "$root/var/lib/libvirt/images"

# What the packages' install scripts would do.
cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
printf '%s\n' libvirt-qemu:x:64055:64055::/var/lib/libvirt:/bin/false swtpm:x:64053:64053::/:/bin/false tss:x:64052:64052::/:/bin/false >>"$root/etc/passwd"
printf '%s\n' libvirt-qemu:x:64055: kvm:x:64054: swtpm:x:64053: tss:x:64052: >>"$root/etc/group"
mkdir -p "$root/var/lib/swtpm-localca" "$root/var/tmp" "$root/var/log/swtpm/libvirt/qemu"
chown 64053:64053 "$root/var/lib/swtpm-localca"
ln -sf mawk "$root/usr/bin/awk"
mkdir -p "$root/etc/ssl/certs"
cat "$root"/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
rm -rf "$root"/var/{run,lock}
ln -s /run /run/lock "$root/var"
tr -d - <<<"$uuid" >"$root/etc/machine-id"
echo "127.0.0.1 localhost ${folder##*/}" >"$root/etc/hosts"

printf 'host_uuid = "%s"\nauth_unix_rw = "none"\n' "$uuid" >"$root/etc/libvirt/libvirtd.conf"
cp "$root"/etc/libvirt/{libvirtd,virtqemud}.conf
printf '%s\n' 'stdio_handler = "file"' 'remember_owner = 0' 'namespaces = []' 'cgroup_controllers = []' \
  'swtpm_user = "swtpm"' 'swtpm_group = "swtpm"' >"$root/etc/libvirt/qemu.conf"
rm -rf "$root/etc/libvirt/qemu/networks"
echo "${folder##*/}" >/proc/sys/kernel/hostname
ip link set lo up
touch "$folder/ready"
exec sleep infinity
