#!/usr/bin/env bash
# Runs the README's commands and `npm run testnet -- qemu` where there is only Debian's base system, Node, npm, and what the pages ask
# for. So a program or library that developers' machines happen to have is noticed when it is missing.
#
#     bash testnet/labs/install/new-machine.sh                            all of them, in this machine's release of Debian
#     bash testnet/labs/install/new-machine.sh trixie "npm run testnet -- qemu"      one of them, in another release
#
# Needs root and debootstrap. The new system is a folder, which is removed afterwards; KEEP=FOLDER keeps it there for the
# next run. Its packages come from where this machine gets them.
set -euo pipefail
cd "$(dirname "$0")/../../.."

RELEASE=${1:-$(. /etc/os-release && echo "$VERSION_CODENAME")}
shift || true
[ "${INSIDE-}" ] || exec env INSIDE=1 unshare --mount --pid --fork --kill-child bash "$0" "$RELEASE" "$@"
[ $# -gt 0 ] || set -- "npm run tour" "npm test" "npm run testnet -- qemu"

ROOT=${KEEP:-$(mktemp -d)}
[ -n "${KEEP-}" ] || trap 'umount -l "$ROOT"/{proc,sys,dev,tmp}; rm -rf --one-file-system "$ROOT"' EXIT
# mktemp makes a folder for root alone.
chmod 755 "$ROOT"
if [ ! -e "$ROOT/etc/debian_version" ]; then
  debootstrap --variant=minbase "$RELEASE" "$ROOT" >"$ROOT.log" || { tail -5 "$ROOT.log"; exit 1; }
  rm "$ROOT.log"
fi
mount -t proc none "$ROOT/proc"
mount -t sysfs -o ro none "$ROOT/sys"
mount --rbind /dev "$ROOT/dev"
mount -t tmpfs none "$ROOT/tmp"

# Node and npm, which the README asks for, and this machine's certificates and settings for both.
npm=$(dirname "$(dirname "$(readlink -f "$(command -v npm)")")")
install -D "$(command -v node)" "$ROOT/usr/bin/node"
mkdir -p "$ROOT/usr/lib/node_modules" "$ROOT/etc/ssl" "$ROOT/usr/etc"
cp -rT "$npm" "$ROOT/usr/lib/node_modules/npm"
ln -sf ../lib/node_modules/npm/bin/npm-cli.js "$ROOT/usr/bin/npm"
ln -sf ../lib/node_modules/npm/bin/npx-cli.js "$ROOT/usr/bin/npx"
cp -rLT /etc/ssl/certs "$ROOT/etc/ssl/certs"
[ ! -e /usr/etc/npmrc ] || cp /usr/etc/npmrc "$ROOT/usr/etc/"
cp /etc/resolv.conf /etc/hosts "$ROOT/etc/"

run() { chroot "$ROOT" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/srv/user LANG=C.UTF-8 CI="${CI-}" "$@"; }
# Packages that testnet/README.md asks for before `npm run testnet -- qemu`.
run sh -c 'apt-get update -qq && apt-get install -y -qq --no-install-recommends gcc libc6-dev e2fsprogs' >/dev/null 2>&1
run sh -c 'id user >/dev/null 2>&1 || useradd --create-home --home-dir /srv/user user'
rm -rf "$ROOT/srv/user/sojourn"
git clone -q "file://$PWD" "$ROOT/srv/user/sojourn"
run chown -R user: /srv/user

for command in "npm ci" "$@"; do
  echo "on a new machine: $command"
  run setpriv --reuid user --regid user --init-groups sh -c "cd ~/sojourn && $command" >"$ROOT/tmp/said" 2>&1 ||
    { tail -60 "$ROOT/tmp/said"; echo "a new machine lacks something for: $command"; exit 1; }
done
echo "the README's commands run on a new machine"
