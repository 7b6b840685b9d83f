#!/usr/bin/env bash
# The session of docs/getting-started.md, word for word between the two marks; CI runs it. Two hosts on this machine, in
# a folder of their own, which is removed at the end. `quick-start.sh PROGRAM` has the same session with an installed `sojourn`.
set -euo pipefail
cd "$(dirname "$0")/../../.."
PROGRAM=${1:-}
end() {
  # After a failure: the guest would outlive its daemon, and the daemon the shell that began it.
  for host in a b; do
    for command in "destroy web" down; do
      [ -S "$WORK/$host/api.sock" ] && sojourn $command --address "$WORK/$host/api.sock" >/dev/null 2>&1 || true
    done
  done
  kill $(jobs -p) 2>/dev/null || true
  wait
  rm -rf "$WORK"
}
trap end EXIT

if [ -n "$PROGRAM" ]; then
  sojourn() { "$PROGRAM" "$@"; }
  eval "$(sed -n '/^# ---- session/,/^# ---- end/p' testnet/labs/install/quick-start.sh | grep -v '^sojourn() ')"
  exit
fi

# ---- session
sojourn() { npm run -s sojourn -- "$@"; }
until_up() { until sojourn hosts --address "$1/api.sock" >/dev/null 2>&1; do sleep 0.2; done; }
WORK=$(mktemp -d)

sojourn init --data-dir "$WORK/a" --name alpha --listen 127.0.0.1:4811 --data-listen 127.0.0.1:4812
sojourn up --data-dir "$WORK/a" 2>"$WORK/a.log" &
until_up "$WORK/a"

TOKEN=$(sojourn invite --address "$WORK/a/api.sock")
sojourn join "$TOKEN" --data-dir "$WORK/b" --name beta --listen 127.0.0.1:4821 --data-listen 127.0.0.1:4822
sojourn up --data-dir "$WORK/b" 2>"$WORK/b.log" &
until_up "$WORK/b"

export SOJOURN_ADDR="$WORK/a/api.sock"
sojourn create web --hypervisor wasm --memory 64MiB --disk root=1GiB --workload web --fill 64MiB
sojourn migrate web beta

export SOJOURN_ADDR="$WORK/b/api.sock"
sojourn plan web
sojourn migrate web alpha

export SOJOURN_ADDR="$WORK/a/api.sock"
sojourn verify web
sojourn list

sojourn destroy web
sojourn down
sojourn down --address "$WORK/b/api.sock"
# ---- end
