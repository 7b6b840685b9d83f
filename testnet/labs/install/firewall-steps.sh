#!/usr/bin/env bash
# Puts a daemon behind each firewall in turn, types the remedy that `doctor` prints, and connects from a neighbour.
# package-check.sh runs this in a root and a network namespace of its own.
set -euo pipefail
cd /
[ -d /packages/firewalls ] || { echo "this changes the firewall: run package-check.sh --rpm instead" >&2; exit 2; }

fail() { echo "firewalls: $*" >&2; exit 1; }
connects() { nsenter --net=/run/neighbour timeout 2 bash -c ': </dev/tcp/192.0.2.1/4701 && : </dev/tcp/192.0.2.1/4702' 2>/dev/null; }
commands() {
  sojourn doctor --json >/tmp/doctor.json || true
  grep -A4 '"what": "ports"' /tmp/doctor.json | grep -o '`[^`]*`' | tr -d '`' || true
}
is_open() {
  connects || fail "$1: the ports are still closed"
  [ -z "$(commands)" ] || fail "$1: doctor calls open ports closed"
}
opens_with() { # The beginning of the remedy.
  ! connects || fail "$1: the firewall lets the neighbour in"
  remedy=$(commands)
  [[ $remedy == "$1"* ]] || fail "doctor does not advise \"$1\", but: $remedy"
  bash -ec "$remedy" >/dev/null
  is_open "$1"
}

dpkg --install /packages/firewalls/*.deb >/tmp/log 2>&1 && rpm --install --nodeps /packages/first.rpm >/tmp/log 2>&1 ||
  fail "$(cat /tmp/log)"
touch /run/neighbour
unshare --net=/run/neighbour true
ip link add eth0 up type veth peer name eth0 netns /run/neighbour
ip address add 192.0.2.1/24 dev eth0
nsenter --net=/run/neighbour sh -ec 'ip address add 192.0.2.2/24 dev eth0; ip link set eth0 up'

nft 'table inet mine { chain way_in { type filter hook input priority 0; policy drop; iif lo accept; }; }'
sojourn init --name alpha 2>/tmp/log >/dev/null
grep -q 'closes TCP ports 4701 and 4702' /tmp/log || fail "init does not say that the ports are closed"
sojourn up 2>/tmp/up.log &
until sojourn hosts >/dev/null 2>&1; do kill -0 $! || fail "$(cat /tmp/up.log)"; sleep 0.2; done
opens_with "nft insert rule inet mine way_in"
nft flush ruleset

mkdir -p /run/dbus
dbus-daemon --system
firewalld --nofork 2>/tmp/firewalld.log &
until firewall-cmd --state >/tmp/log 2>&1; do
  kill -0 $! && ! grep -q '^failed' /tmp/log || fail "$(cat /tmp/firewalld.log /var/log/firewalld)"
  sleep 0.2
done
opens_with "firewall-cmd --add-port"
firewall-cmd -q --reload
is_open "after firewalld's reload"
firewall-cmd -q --zone=work --change-interface=eth0
opens_with "firewall-cmd --zone=work"
firewall-cmd -q --zone=home --change-interface=eth0
firewall-cmd -q --zone=home --add-service=sojourn
is_open "firewalld's service file"
kill $!
wait $! || true
nft flush ruleset

ufw --force enable >/dev/null
opens_with "ufw allow Sojourn"
