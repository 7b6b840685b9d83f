#!/bin/sh
# Runs inside a host's root folder, in a copy of this folder that also has the compiled workload. It makes
# /srv/guest.raw: a small Linux that boots from its disk with a BIOS or with UEFI.
set -eu
cd "$(dirname "$0")"
mkdir -p kernel/usr/lib && ln -s usr/lib kernel/lib
for package in /srv/guest-packages/*.deb; do
  dpkg-deb --fsys-tarfile "$package" | tar -x -C kernel --keep-directory-symlink
done
version=$(ls kernel/lib/modules)
depmod -b kernel "$version"

for folder in bin sbin dev proc sys run data modules etc/acpi/PWRF; do mkdir -p "initrd/$folder"; done
cp /bin/busybox workload firmware kernel/usr/sbin/qemu-ga initrd/bin/
ldd initrd/bin/qemu-ga | grep -o '/[^ ]*' | xargs cp --parents -L -t initrd
cp init initrd/
cp shutdown initrd/sbin/
ln -s /sbin/shutdown initrd/etc/acpi/PWRF/00000080
ln -s /bin/busybox initrd/sbin/hwclock
modprobe -d kernel -S "$version" --show-depends -a \
  virtio_pci virtio_blk virtio_net virtio_console button evdev efivarfs tpm_crb ext4 |
  awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
  name=$(basename "$module" .xz)
  case $module in *.xz) busybox xzcat "$module" ;; *) cat "$module" ;; esac >"initrd/modules/$name"
  echo "$name" >>initrd/modules/order
done
(cd initrd && find . | cpio -o -H newc --quiet) >initrd.img

# The workload is light, because the guest's processor is emulated twice over. Free memory is zeroed: a migration
# then leaves it out.
options="console=ttyS0 quiet mitigations=off cryptomgr.notests init_on_free=1 work.memory_mib=4 work.pages_per_s=10"
options="$options work.blocks_per_s=4 work.files_per_s=1 work.files=8 work.beat_ms=0 work.status_ms=0"
mkfs.vfat -C boot.fat 32768 >/dev/null
printf 'DEFAULT linux\nLABEL linux\nKERNEL vmlinuz\nAPPEND initrd=initrd.img %s\n' "$options" >syslinux.cfg
printf 'linux /vmlinuz\ninitrd /initrd.img\noptions %s\n' "$options" >linux.conf
mmd -i boot.fat EFI EFI/BOOT loader loader/entries
mcopy -i boot.fat kernel/boot/vmlinuz-* ::vmlinuz
mcopy -i boot.fat initrd.img syslinux.cfg ::
mcopy -i boot.fat linux.conf ::loader/entries/
mcopy -i boot.fat /usr/lib/systemd/boot/efi/systemd-bootx64.efi ::EFI/BOOT/BOOTX64.EFI
syslinux boot.fat

rm -f /srv/guest.raw
truncate -s 48M /srv/guest.raw
printf '2048,65536,ef,*\n67584,,83\n' | sfdisk -q /srv/guest.raw
dd if=/usr/lib/SYSLINUX/mbr.bin of=/srv/guest.raw conv=notrunc status=none
dd if=boot.fat of=/srv/guest.raw bs=1M seek=1 conv=notrunc,sparse status=none
mke2fs -q -F -t ext4 -b 4096 -E offset=$((33 << 20)) /srv/guest.raw 15M
