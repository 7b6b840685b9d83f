# The functions of `.ci/run`. Source this file in the checkout's top folder.

# Installs what the checks need; works on a Debian machine that has never seen the project.
prepare() {
  if command -v apt-get >/dev/null && [ "$(id -u)" = 0 ]; then
    # The programs without which a test is skipped, and those that build the guests.
    need=()
    for tool in nbdinfo:libnbd-bin qemu-io:qemu-utils fio:fio nbdkit:nbdkit lvmconfig:lvm2 \
      qemu-system-x86_64:qemu-system-x86 gcc:gcc mkfs.ext4:e2fsprogs ip:iproute2 pkill:procps git:git openssl:openssl sqlite3:sqlite3 chromium-headless-shell:chromium-headless-shell debootstrap:debootstrap \
      nft:nftables conntrack:conntrack dnsmasq:dnsmasq-base iptables:iptables ping:iputils-ping rpmbuild:rpm \
      restic:restic strace:strace zsh:zsh fish:fish mkfs.xfs:xfsprogs mkfs.btrfs:btrfs-progs fincore:util-linux-extra \
      systemd-analyze:systemd jq:jq curl:curl fusermount3:fuse3; do
      command -v "${tool%%:*}" >/dev/null || need+=("${tool##*:}")
    done
    # A C library's headers are only recommended by gcc.
    [ -e /usr/include/stdio.h ] && [ -e /usr/include/linux/fs.h ] || need+=(libc6-dev)
    if [ "${#need[@]}" -gt 0 ]; then
      apt-get update -qq
      DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${need[@]}" >/dev/null
    fi
    # A test checks the metrics with promtool. Its package would start a service, so only the program is taken out of it.
    if ! command -v promtool >/dev/null; then
      unpacked=$(mktemp -d)
      (cd "$unpacked" && { apt-get download -qq prometheus || { apt-get update -qq && apt-get download -qq prometheus; }; } &&
        dpkg-deb -x prometheus_*.deb . && install usr/bin/promtool /usr/local/bin/) || echo "there is no promtool: its test is skipped"
      rm -rf "$unpacked"
    fi
    # The same for miniupnpd, which a test runs on a router in a network namespace. nftables brings its libraries.
    if [ ! -e .cache/miniupnpd/usr/sbin/miniupnpd ]; then
      mkdir -p .cache/miniupnpd
      (cd .cache/miniupnpd && { apt-get download -qq miniupnpd-nftables || { apt-get update -qq && apt-get download -qq miniupnpd-nftables; }; } &&
        dpkg-deb -x miniupnpd-nftables_*.deb .) || echo "there is no miniupnpd: its tests are skipped"
    fi
  fi

  # npm does not try a download again that broke off in the middle, and where it was an optional package it even says
  # that all is well: the bundler is one that does not start without.
  packages() { npm ci --no-audit --no-fund && npx --no-install rolldown --version >/dev/null; }
  packages || packages || packages
  # Hosts of the last release are part of the tests; a shallow clone lacks its sources.
  released=$(grep -oE '\b[0-9a-f]{40}\b' test/e2e/released-program.ts)
  git cat-file -e "$released^{commit}" 2>/dev/null || git fetch -q --depth=1 origin "$released" || true
}

# `step COMMAND…` runs a command, and notes its time for the summary.
step() {
  local begun=$SECONDS
  running="$*"
  echo "== $running"
  "$@"
  summary+=("$(printf '%5d s  %s' "$((SECONDS - begun))" "$running")")
  running=
}

summarize() {
  echo
  printf '%s\n' "${summary[@]}"
  [ -z "$running" ] || echo " FAILED  $running"
  printf '%5d s  in all\n' "$SECONDS"
}

summary=()
running=
trap summarize EXIT
