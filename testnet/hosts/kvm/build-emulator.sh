#!/bin/bash
# Builds the QEMU of the nested hosts, inside a root with a compiler (emulator.ts says why).
# Debian's source package is in /source. The program and its firmware go to /built.
set -e
ln -sf gcc /usr/bin/cc
ln -sf mawk /usr/bin/awk
mknod /dev/null c 1 3
cd /source
tar -xf qemu_*.orig.tar.xz --strip-components=1
tar -xf qemu_*.debian.tar.xz
for name in $(grep -v '^#' debian/patches/series); do
  patch -s -p1 <"debian/patches/$name"
done

# The guard does nothing in a later version that holds the lock there already.
HELPER=target/i386/tcg/system/misc_helper.c
sed -i 's/cpu_interrupt(cs, CPU_INTERRUPT_VIRQ);/{ BQL_LOCK_GUARD(); & }/' $HELPER
grep -q '{ BQL_LOCK_GUARD' $HELPER || { echo "$HELPER has changed: see whether it still lacks the lock" >&2; exit 1; }

# Only the hosts' devices are compiled.
printf 'CONFIG_%s=y\n' Q35 HPET SERIAL_ISA VIRTIO_{PCI,BLK,NET,RNG} >configs/devices/x86_64-softmmu/lab.mak
./configure --target-list=x86_64-softmmu --with-devices-x86_64=lab --without-default-{devices,features} \
  --enable-tcg --disable-{download,install-blobs,debug-info,qom-cast-debug,fdt} --enable-trace-backends=nop
ninja -C build qemu-system-x86_64
mkdir /built
cp build/qemu-system-x86_64 /usr/share/seabios/bios-256k.bin /usr/share/qemu/{kvmvapic,linuxboot_dma}.bin /built
