#!/bin/bash
# Lets the real xl attach a disk to domain 7 on a machine without Xen, and prints xl's output. Only Xen itself is replaced:
# xl, its library, xenstored and the hotplug scripts are real. Run this in a mount namespace of its own.
#   $1  the unpacked packages    $2  the library in Xen's place    $3  Sojourn's hotplug script    $4  the vbd: DOMAIN/VBD
#   $5  "away": this host does not have the vbd; "here": it has; "used": it has, and domain 5 uses the vbd; "left": it has, and
#       xenstore still has the device of domain 5, which is gone
set -e
root=$1 preload=$2 script=$3 vbd=$4 place=$5
mount -t tmpfs tmpfs /run
# The checkout and the temporary folder may lie below /var, which is hidden next.
mkdir /run/root
mount --bind "$root" /run/root
cp "$preload" /run/no-xen.so
cp "$script" /run/script
root=/run/root preload=/run/no-xen.so script=/run/script
for folder in /etc /var; do mount -t tmpfs tmpfs $folder; done
mkdir -p /var/log/xen /var/lib/xen /run/lock /run/xen /run/xenstored
ln -s /run /var/run
cp -r "$root/etc/xen" /etc/xen
cp "$script" /etc/xen/scripts/block-sojourn
chmod 755 /etc/xen/scripts/*
bin=$(echo "$root"/usr/lib/xen-[0-9]*/bin)
export LD_LIBRARY_PATH="$root/usr/lib/x86_64-linux-gnu:$bin/../lib" PATH="$root/usr/bin:/usr/bin:/bin:/usr/sbin:/sbin"
sed 's/^persistent.*/persistent = false/' "$root/etc/xen/oxenstored.conf" >/run/oxenstored.conf
LD_PRELOAD=$preload "$bin/oxenstored" --no-domain-init --no-fork --config-file /run/oxenstored.conf >/dev/null &
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
until xenstore-ls >/dev/null 2>&1; do sleep 0.05; done
uuid=11111111-1111-1111-1111-111111111111
xenstore-write /local/domain/0/domid 0 /local/domain/7/vm "/vm/$uuid" /local/domain/7/name byhand /libxl/7/type pv
echo "{\"c_info\":{\"type\":\"pv\",\"name\":\"byhand\",\"uuid\":\"$uuid\"},\"b_info\":{\"max_vcpus\":1,\"type.pv\":{}}}" \
	>"/var/lib/xen/userdata-d.7.$uuid.libxl-json"
if [ "$place" != away ]; then
	mkdir -p "/run/sojourn/xen/${vbd%/*}"
	mknod /run/disk b 7 3
	printf /run/disk >"/run/sojourn/xen/$vbd"
fi
# Xen's own functions are slow, and a guest waits for them: the usual case does without.
if [ "$place" = here ]; then rm /etc/xen/scripts/block-common.sh; fi
if [ "$place" = used ]; then xenstore-write /local/domain/5/name web; fi
if [ "$place" = used ] || [ "$place" = left ]; then
	xenstore-write /local/domain/0/backend/vbd/5/51712/params "$vbd"
fi
# Do what the kernel's back end would do.
backend=/local/domain/0/backend/vbd/7/51712
{ until xenstore-exists $backend/state; do sleep 0.05; done; xenstore-write $backend/state 2; } &
disk="format=raw, vdev=xvda, access=rw, backendtype=phy, script=block-sojourn, target=$vbd"
LD_PRELOAD=$preload "$bin/xl" block-attach 7 "$disk" 2>&1 || echo "xl ended with $?"
echo "device: $(xenstore-read $backend/physical-device 2>/dev/null)"
