#!/bin/bash
# Copies the hosts' disk, and installs Sojourn's package on the copy. An emulated host would need minutes for that.
#   install-package.sh DISK PACKAGE COPY
set -euo pipefail
[ -n "${IS_PRIVATE:-}" ] || IS_PRIVATE=1 exec unshare --mount "$0" "$@"
DISK=$1 PACKAGE=$2 COPY=$3 ROOT=$3.mount
export DEBIAN_FRONTEND=noninteractive LC_ALL=C

cp --sparse=always "$DISK" "$COPY"
mkdir -p "$ROOT"
mount -o loop,nobarrier "$COPY" "$ROOT"
mount -t proc proc "$ROOT/proc"
cp "$PACKAGE" "$ROOT/tmp/sojourn.deb"
chroot "$ROOT" apt-get install -y /tmp/sojourn.deb
rm "$ROOT/tmp/sojourn.deb"
# A real host does not boot between the installation and `sojourn init`. Without its key, the daemon would fail.
mkdir "$ROOT/etc/systemd/system/sojourn.service.d"
printf '[Unit]\nConditionPathExists=/var/lib/sojourn/host.key\n' >"$ROOT/etc/systemd/system/sojourn.service.d/lab.conf"
# libvirt gives swtpm one second to start, and has no setting for that. On the host's one slow processor, swtpm must not
# queue behind all threads of the other migrations. Guests have their own cgroups, so their share stays the same.
mkdir -p "$ROOT/etc/systemd/system/libvirtd.service.d"
printf '[Service]\nNice=-5\n' >"$ROOT/etc/systemd/system/libvirtd.service.d/lab.conf"
# Node then compiles the program once, and not for each command.
CACHE=NODE_COMPILE_CACHE=/var/cache/node
echo "$CACHE" >>"$ROOT/etc/environment"
echo "DefaultEnvironment=$CACHE" >>"$ROOT/etc/systemd/system.conf"
POLICY=/etc/selinux/default
if [ -d "$ROOT$POLICY" ]; then
  cp "$(dirname "$0")/debian-gaps.cil" "$ROOT/srv/"
  # Node compiles code as it runs.
  echo allow_execmem=1 >"$ROOT/var/lib/selinux/default/active/booleans.local"
  chroot "$ROOT" semodule --noreload --install /srv/debian-gaps.cil
  chroot "$ROOT" setfiles -m -F -e /proc $POLICY/contexts/files/file_contexts /
fi
umount -R "$ROOT"
rmdir "$ROOT"
