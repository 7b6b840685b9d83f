#!/usr/bin/env bash
# Works with the .deb or the .rpm as an administrator does, in a root of its own: package-check.sh makes it and runs this there.
# /packages has three versions, `first`, `second` and `third`. The first one may be a released version.
set -euo pipefail
cd /

UNITS=/etc/systemd/system
SCRIPT=/etc/xen/scripts/block-sojourn
DAEMON=
fail() { echo "package: $*" >&2; exit 1; }
logged() { "$@" </dev/null >/tmp/package.log 2>&1; }
if [ -e /packages/first.rpm ]; then
  # Debian's own packages are not in rpm's database.
  add() { logged rpm --upgrade --nodeps "/packages/$1.rpm"; }
  remove() { logged rpm --erase sojourn; }
else
  add() { logged apt-get install -y --no-install-recommends --allow-downgrades "/packages/$1.deb"; }
  remove() { logged apt-get remove -y "$@" sojourn; }
fi
install() { add "$1" || { cat /tmp/package.log; fail "the $1 version is not installed"; }; }
up() { # [OPTION…]
  # With the umask, environment and limits of the package's unit, as systemd would start it.
  settings=$(sed -n 's/^UMask=/umask /p; s/^Environment=/export /p; s/^LimitNOFILE=\(.*\)/ulimit -n \1 || true/p' /usr/lib/systemd/system/sojourn.service)
  (eval "$settings"; exec sojourn up "$@") 2>/tmp/up.log &
  DAEMON=$!
  until sojourn hosts >/dev/null 2>&1; do kill -0 "$DAEMON" || { cat /tmp/up.log; fail "the daemon ended"; }; sleep 0.2; done
}
ended() { wait "$DAEMON" || fail "the daemon did not end well"; }
host() { sojourn info --json | sed -n 's/^  "host": "\(.*\)",$/\1/p'; }
same_host() { [ "$(host)" = "$HOST" ] || fail "$1: the daemon is another host"; }

# The data folder is a link to a larger disk.
mv /var/lib/sojourn /disk
ln -s /disk /var/lib/sojourn
install first
grep -q 'Next: "sojourn init"' /tmp/package.log || { cat /tmp/package.log; fail "nobody says what comes next"; }
[ ! -e $UNITS/sojourn.service ] || fail "the unit that \`setup\` wrote is still there, and hides the package's"
grep -q 'ExecStart=/usr/bin/sojourn up' /usr/lib/systemd/system/sojourn.service || fail "no unit"
[ -x $SCRIPT ] || fail "no script for xl"
man -w sojourn >/dev/null 2>&1 || [ -e /usr/share/man/man1/sojourn.1.gz ] || fail "no manual page"

sojourn init --name alpha --listen 127.0.0.1:4701 --data-listen 127.0.0.1:4702 >/dev/null
up
HOST=$(host)
sojourn create web --hypervisor wasm --memory 8MiB --disk root=16MiB --workload web --fill 4MiB >/dev/null

# The administrator changes a whole unit, as `systemctl edit --full` does.
cp /usr/lib/systemd/system/sojourn.service $UNITS
echo '# Mine' >>$UNITS/sojourn.service
install second
[[ $(sojourn --version) == *"$VERSION"* ]] || fail "the updated program does not print $VERSION"
[ -e $UNITS/multi-user.target.wants/sojourn.service ] || fail "the update has switched the service off"
grep -q '# Mine' $UNITS/sojourn.service || fail "the update has removed a unit that the administrator had changed"
rm $UNITS/sojourn.service
[ -x $SCRIPT ] || fail "the update has removed xl's script"
! grep -rqs max_part /etc/modprobe.d /usr/lib/modprobe.d || fail "the update leaves a setting for all NBD devices of the host"
sojourn verify web >/dev/null || fail "the domain did not survive the update"
sojourn down >/dev/null
ended
up --existing-host
sojourn verify web >/dev/null || fail "the domain did not survive the new daemon"

remove && fail "removed under a domain whose disk the daemon serves"
grep -q 'web are served by the daemon' /tmp/package.log || { cat /tmp/package.log; fail "nobody says why it stays"; }
[ -L /var/lib/sojourn ] || fail "the refused removal has taken the link to the data folder away"
sojourn stop web >/dev/null
remove || { cat /tmp/package.log; fail "it cannot be removed"; }
ended
[ -L /var/lib/sojourn ] || fail "the removal has deleted the link to the data folder"

install second
[ -x $SCRIPT ] || fail "after a removal and a new installation, xl's script is missing"
up --existing-host
same_host "after a removal and a new installation"
sojourn down >/dev/null
ended

# A daemon with another data folder has a guest when the package is to be removed.
mkdir -m 700 /srv/other
export SOJOURN_DATA=/srv/other
sojourn init --name beta --listen 127.0.0.1:4701 --data-listen 127.0.0.1:4702 >/dev/null
sojourn setup --service --yes --data-dir /srv/other >/dev/null
install third
grep -q 'up --data-dir /srv/other --existing-host$' $UNITS/sojourn.service || fail "the update has forgotten the other data folder"
up --data-dir /srv/other
sojourn create mail --hypervisor wasm --memory 8MiB --disk root=16MiB --workload web >/dev/null
unset SOJOURN_DATA
remove && fail "removed under a domain of a daemon with another data folder"
SOJOURN_DATA=/srv/other sojourn stop mail >/dev/null

remove --purge || { cat /tmp/package.log; fail "it cannot be purged"; }
ended
[ ! -e /usr/lib/sojourn ] || fail "/usr/lib/sojourn is still there"
left=$(find /etc -name '*sojourn*' ! -path '/etc/xen/sojourn')
# rpm has no purge: what `setup` wrote stays, but nothing is started any more.
[ ! -e /packages/first.rpm ] || left=$(find $UNITS -type l -name '*sojourn*')
[ -z "$left" ] || fail "the purge leaves $left"
ls /var/lib/sojourn/vbds/*/* >/dev/null 2>&1 || fail "the purge has deleted the disks"
