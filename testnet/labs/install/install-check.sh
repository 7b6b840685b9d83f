#!/usr/bin/env bash
# What users get: types the lines of getting-started.md that install from a packed file and from the repository's address,
# each with an empty folder as npm's global one. Then runs that page's session with the program that lies there.
set -euo pipefail
cd "$(dirname "$0")/../../.."
ROOT=$PWD
PAGE=docs/getting-started.md
FOLDER=$(mktemp -d)
trap 'rm -rf "$FOLDER"' EXIT

# Types the page's line `npm install …` that has WORD, with WHAT in the place of WORD.
install() { # NAME WORD WHAT
  local line
  line=$(grep -oE "npm install [^\`]*$2[^\`]*" "$PAGE" | head -1) || { echo "$PAGE has no line that installs $2"; exit 1; }
  echo "$line"
  mkdir "$FOLDER/$1"
  (cd "$FOLDER/$1" && npm_config_prefix=$PWD npm_config_audit=false npm_config_fund=false bash -ec "${line/"$2"/"$3"}")
  # The program brings its own Node for a machine whose Node is older; units of hosts name it by this path.
  "$FOLDER/$1/lib/node_modules/sojourn/node_modules/node/bin/node" --version >/dev/null
}
packed() {
  local file
  file=$(cd "$FOLDER/clone" && npm pack --silent --pack-destination "$FOLDER")
  install packed FILE "$FOLDER/$file"
}

git clone -q --depth=1 "file://$ROOT" "$FOLDER/clone"
packed &
install address URL "file://$ROOT"
wait $!
# An installation must not depend on what it was made from.
rm -rf "$FOLDER/clone"
version=$(node -p 'require("./package.json").version')
for name in packed address; do
  [[ $("$FOLDER/$name/bin/sojourn" --version) == *"$version"* ]] || { echo "$name does not print $version"; exit 1; }
  bash testnet/labs/install/quick-start.sh "$FOLDER/$name/bin/sojourn"
  echo "the session passes with what npm installs: $name"
done
