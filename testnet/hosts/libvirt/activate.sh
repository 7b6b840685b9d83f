#!/bin/bash
# Runs one of libvirt's modular daemons as its systemd units do:  activate.sh DAEMON IDLE_SECONDS
# Its socket stays open. A connection starts the daemon, also after it has exited or was killed.
if [ -z "$LISTEN_FDS" ]; then
  exec systemd-socket-activate --listen="/run/libvirt/$1-sock" "$0" "$@"
fi
while true; do
  (
    export LISTEN_PID=$BASHPID
    exec systemd-socket-activate --fdname="$1.socket" "/usr/sbin/$1" --timeout "$2"
  )
done
