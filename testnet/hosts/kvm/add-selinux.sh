#!/bin/bash
# Copies the hosts' disk, and adds what RHEL has: SELinux, firewalld, and libvirt's modular daemons from the folder FILES.
#   add-selinux.sh DISK COPY FILES DAEMON...
set -euo pipefail
[ -n "${IS_PRIVATE:-}" ] || IS_PRIVATE=1 exec unshare --mount "$0" "$@"
DISK=$1 COPY=$2 FILES=$3 ROOT=$2.mount DAEMONS=("${@:4}")
export DEBIAN_FRONTEND=noninteractive LC_ALL=C

cp --sparse=always "$DISK" "$COPY"
mkdir -p "$ROOT"
mount -o loop,nobarrier "$COPY" "$ROOT"
mount -t proc proc "$ROOT/proc"
for file in /etc/hosts /etc/resolv.conf; do mount --bind -o ro $file "$ROOT$file"; done
printf '#!/bin/sh\nexit 101\n' >"$ROOT/usr/sbin/policy-rc.d"
chmod +x "$ROOT/usr/sbin/policy-rc.d"
chroot "$ROOT" apt-get update
chroot "$ROOT" apt-get install -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
  selinux-policy-default policycoreutils-python-utils auditd firewalld
chroot "$ROOT" apt-get clean
rm -rf "$ROOT"/{usr/sbin/policy-rc.d,var/lib/apt/lists/*}

tar -c -C "$FILES" usr etc | tar -x -C "$ROOT" --no-overwrite-dir --keep-directory-symlink
chroot "$ROOT" systemctl -q mask libvirtd.service libvirtd{,-ro,-admin}.socket
chroot "$ROOT" systemctl -q enable virtqemud.service "${DAEMONS[@]/%/.socket}"
umount -R "$ROOT"
rmdir "$ROOT"
