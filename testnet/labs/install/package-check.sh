#!/usr/bin/env bash
# Installs the Debian package, updates it under a running domain, removes it, installs it again and purges it. Needs root.
#
#   package-check.sh                    in a copy of this machine's Debian, from build to build
#   package-check.sh bookworm trixie    in fresh roots of these releases, from the released version on; takes 10 minutes
#   package-check.sh --from COMMIT…     in a copy of this machine's Debian, from the package of each of these releases
#   package-check.sh --rpm              the rpm instead, in a copy of this machine's Debian; then with firewalld and ufw
#
# Each root is an overlay in memory, in namespaces of its own.
set -euo pipefail
cd "$(dirname "$0")/../../.."
export PATH="$PWD/node_modules/.bin:$PATH"
# The last release.
RELEASED=$(grep -oE '\b[0-9a-f]{40}\b' test/e2e/released-program.ts)

if [ "${1-}" = inside ]; then
  base=$2
  ip link set lo up
  mount -t tmpfs none /mnt
  mkdir /mnt/{new,work,root,packages}
  cp "$PACKAGES"/{first,second,third}.* "testnet/labs/install/$STEPS" /mnt/packages
  [ ! -d "$PACKAGES/firewalls" ] || cp -r "$PACKAGES/firewalls" /mnt/packages
  mount -t overlay none -o "lowerdir=$base,upperdir=/mnt/new,workdir=/mnt/work" /mnt/root
  mount -t proc none /mnt/root/proc
  mount --rbind /dev /mnt/root/dev
  mount -t tmpfs none /mnt/root/tmp
  mount -t tmpfs none /mnt/root/run
  mkdir /mnt/root/packages
  mount --bind /mnt/packages /mnt/root/packages
  # What an administrator may have from before: the package takes its place.
  node "$FIRST/node/bin.ts" setup --xen --yes --root /mnt/root --program /opt/sojourn/bin/sojourn >/dev/null
  # No Node but the package's own.
  exec chroot /mnt/root env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive \
    VERSION="$(node -p 'require("./package.json").version')" bash "/packages/$STEPS"
fi

# What the first package is built from.
export FIRST=$PWD
export STEPS=package-steps.sh
export PACKAGES=$(mktemp -d)
trap 'rm -rf "$PACKAGES"' EXIT
build() { # CHECKOUT NAME
  mkdir "$PACKAGES/build"
  (cd "$1" && npm run -s package:deb -- --output "$PACKAGES/build" >/dev/null)
  mv "$PACKAGES"/build/*.deb "$PACKAGES/$2.deb"
  rmdir "$PACKAGES/build"
}
build_released() { # COMMIT
  export FIRST=$PACKAGES/$1
  mkdir "$FIRST"
  git archive "$1" | tar -x -C "$FIRST"
  ln -s "$PWD/node_modules" "$FIRST/node_modules"
  build "$FIRST" first
}
# Makes the package $2 of the package $1, with another version.
renumber() {
  dpkg-deb --raw-extract "$PACKAGES/$1.deb" "$PACKAGES/tree"
  sed -i "s/^Version: .*/Version: $3/" "$PACKAGES/tree/DEBIAN/control"
  dpkg-deb --root-owner-group -Znone --build "$PACKAGES/tree" "$PACKAGES/$2.deb" >/dev/null
  rm -rf "$PACKAGES/tree"
}
check() { # ROOT NAME
  unshare --mount --pid --net --fork --kill-child bash "$0" inside "$1"
  echo "the package passes on $2"
}

if [ "${1-}" = --rpm ]; then
  npm run -s package:rpm -- --output "$PACKAGES" --package-version 1 2 3 >/dev/null
  for each in 1:first 2:second 3:third; do mv "$PACKAGES/sojourn-${each%:*}-"*.rpm "$PACKAGES/${each#*:}.rpm"; done
  check / "this Debian, with rpm"
  mkdir -p "$PACKAGES/firewalls/partial"
  apt-get install -qq --download-only --reinstall --no-install-recommends -o "Dir::Cache::Archives=$PACKAGES/firewalls" \
    -o APT::Sandbox::User=root firewalld ufw >/dev/null
  STEPS=firewall-steps.sh check / "this Debian, with firewalld and ufw"
  exit
fi

build . second
renumber second third 99
if [ $# = 0 ]; then
  renumber second first 0.1.0
  check / "this Debian"
  exit
fi

if [ "$1" = --from ]; then
  for commit in "${2:?name a released commit}" "${@:3}"; do
    build_released "$commit"
    check / "this Debian, after $commit"
  done
  exit
fi

build_released "$RELEASED"
for suite in "$@"; do
  debootstrap --variant=minbase "$suite" "$PACKAGES/$suite" >"$PACKAGES/log" || { tail "$PACKAGES/log"; exit 1; }
  # The check has no network, so what the package depends on has to be in apt's cache.
  chroot "$PACKAGES/$suite" apt-get satisfy -qq --download-only --no-install-recommends \
    "$(dpkg-deb --field "$PACKAGES/second.deb" Depends)" >/dev/null
  check "$PACKAGES/$suite" "$suite"
  rm -rf "${PACKAGES:?}/$suite"
done
