#!/usr/bin/env bash
# What users get: the packed file and the repository's address, each installed into an empty folder, and the session of
# docs/getting-started.md with the program that lies there then.
set -euo pipefail
cd "$(dirname "$0")/.."
ROOT=$PWD
FOLDER=$(mktemp -d)
trap 'rm -rf "$FOLDER"' EXIT

# The program brings its own Node for a machine whose Node is older; units of hosts name it by this path.
install() { # NAME WHAT
  mkdir "$FOLDER/$1"
  (cd "$FOLDER/$1" && npm init -y >/dev/null && npm install --no-audit --no-fund --loglevel=error "$2" >/dev/null)
  "$FOLDER/$1/node_modules/node/bin/node" --version >/dev/null
}
packed() {
  local file
  file=$(cd "$FOLDER/clone" && npm pack --silent --pack-destination "$FOLDER")
  install packed "$FOLDER/$file"
}

git clone -q --depth=1 "file://$ROOT" "$FOLDER/clone"
packed &
install address "git+file://$ROOT"
wait $!
for name in packed address; do
  bash testnet/quick-start.sh "$FOLDER/$name/node_modules/.bin/sojourn"
  echo "the session passes with what npm installs: $name"
done
