#!/bin/bash
# Makes the hosts' disk from the root folder that install-debian.sh has filled. FOLDER has that root and the compiled
# workload, and gets host.raw, the kernel, its initrd and a key for ssh.
#   make-host-disk.sh FOLDER
set -euo pipefail
[ -n "${IS_PRIVATE:-}" ] || IS_PRIVATE=1 exec unshare --mount "$0" "$@"
FOLDER=$1 ROOT=$1/root HERE=$(dirname "$(realpath "$0")")
export LC_ALL=C

rm -rf "$ROOT"/tmp/*
cp -r "$HERE/guest" "$ROOT/tmp/"
cp "$FOLDER/workload" "$ROOT/tmp/guest/"
mount -t proc proc "$ROOT/proc"
chroot "$ROOT" sh /tmp/guest/make-disk.sh
chroot "$ROOT" systemctl -q enable systemd-networkd
# These take an emulated processor's time, and have nothing to do with virtual machines.
chroot "$ROOT" systemctl -q mask systemd-networkd-wait-online.service e2scrub_reap.service getty.target \
  {apt-daily,apt-daily-upgrade,man-db,dpkg-db-backup,e2scrub_all,fstrim,logrotate}.timer
umount "$ROOT/proc"
# libvirt would probe this emulator, too, after each boot.
rm -f "$ROOT"/usr/{bin,libexec}/qemu-system-i386
# Without its lists, apt installs a file in seconds instead of minutes.
rm -rf "$ROOT"/{tmp/*,etc/hostname,var/lib/dbus/machine-id,var/lib/apt/lists/*,var/cache/apt/*.bin}
: >"$ROOT/etc/machine-id"
: >"$ROOT/etc/resolv.conf"
printf '127.0.0.1 localhost\n10.9.0.1 alpha\n10.9.0.2 beta\n' >"$ROOT/etc/hosts"
echo '/dev/vda / ext4 defaults 0 1' >"$ROOT/etc/fstab"
for n in 1 2; do
  printf '[Match]\nMACAddress=52:54:00:bb:00:0%s\n[Network]\nAddress=10.9.0.%s/24\n' $n $n \
    >"$ROOT/etc/systemd/network/link$n.network"
done
[ -e "$FOLDER/key" ] || ssh-keygen -q -t ed25519 -N '' -C lab -f "$FOLDER/key"
install -D -m 600 "$FOLDER/key.pub" "$ROOT/root/.ssh/authorized_keys"
# The units that would do this at the first boot then have nothing to do.
touch "$ROOT/etc/.updated" "$ROOT/var/.updated"

cp "$ROOT"/boot/vmlinuz-* "$FOLDER/vmlinuz"
cp "$ROOT"/boot/initrd.img-* "$FOLDER/initrd"
rm -f "$FOLDER/host.raw"
mke2fs -q -F -t ext4 -E lazy_itable_init=0 -d "$ROOT" "$FOLDER/host.raw" 12G
