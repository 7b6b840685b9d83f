#!/bin/bash
# Builds libvirt's modular daemons, inside a root with a compiler (modular-daemons.ts):  build-daemons.sh DAEMON...
# Debian's source package is in /source. The daemons, their units and their settings go to /built.
# Only the daemons' own few files are compiled. They link to Debian's libvirt.so, and load Debian's drivers.
set -e
ln -sf gcc /usr/bin/cc
ln -sf mawk /usr/bin/awk
mknod /dev/null c 1 3
cd /source
tar -xf libvirt_*.orig.tar.xz --strip-components=1
tar -xf libvirt_*.debian.tar.xz
while read -r name; do
  patch -s -p1 <"debian/patches/$name"
done <debian/patches/series

# Without libnl a daemon starts no netlink service, and Debian's library crashes when it removes a macvtap device.
features=(driver_{remote,libvirtd,qemu,network,secrets,interface} storage_dir udev pciaccess yajl libnl)
features=("${features[@]/%/=enabled}")
meson setup build --prefix=/usr --libdir=lib/x86_64-linux-gnu --buildtype=plain --auto-features=disabled \
  -Drunstatedir=/run -Dinit_script=systemd -Dqemu_user=libvirt-qemu -Dqemu_group=libvirt-qemu "${features[@]/#/-D}"
cd build
mkdir -p /built/{usr/sbin,usr/lib/systemd/system,etc/libvirt}
# In a full build, the library's targets generate these headers.
ninja $(ninja -t targets all | grep -oE '^src/(access|admin|remote|rpc)/\w+\.h')
ninja src/admin/libvirt_admin_driver.a
for daemon in "$@"; do
  objects=$(ninja -t targets all | grep -o "^src/$daemon\.p/[^:]*\.o")
  ninja $objects
  gcc -pie -o "/built/usr/sbin/$daemon" $objects src/admin/libvirt_admin_driver.a \
    -l:libvirt{,-lxc,-qemu}.so.0 $(pkgconf --libs gio-2.0 gnutls libtirpc libxml-2.0)
  cp "src/$daemon"{.service,.socket,-ro.socket,-admin.socket} /built/usr/lib/systemd/system
  cp "src/$daemon.conf" /built/etc/libvirt
done
# Without an address, Debian's virsh looks only for libvirtd.
echo 'uri_default = "qemu:///system"' >/built/etc/libvirt/libvirt.conf
