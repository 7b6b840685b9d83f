#!/bin/bash
# Makes an apt repository in FOLDER with a newer version of PACKAGE. As in any new build, its bundled files have other
# names. Its CONFFILE differs too, so dpkg asks about it on a host that has edited that file.
#   make-newer-package.sh PACKAGE CONFFILE FOLDER
set -euo pipefail
PACKAGE=$1 CONFFILE=$2 FOLDER=$3 TREE=$3/tree
export LC_ALL=C

rm -rf "$FOLDER"
mkdir -p "$FOLDER"
dpkg-deb --raw-extract "$PACKAGE" "$TREE"
sed -i 's/^Version: .*/&+newer/' "$TREE/DEBIAN/control"
echo '# newer' >>"$TREE$CONFFILE"
(
  cd "$(dirname "$(find "$TREE" -path '*/sojourn/dist/node/bin.js')")"
  # The entry points keep their names. Only they are never imported.
  grep -ohaE '[`"]\./[A-Za-z0-9_.-]+-[A-Za-z0-9_-]{8}\.js' ./*.js | cut -c4- | sort -u | while read -r name; do
    mv "$name" "newer-$name"
    echo "s,\\./$name,./newer-$name,g"
  done >"$FOLDER/renames"
  sed -i -e '\,\./,!b' -f "$FOLDER/renames" ./*.js
)
dpkg-deb --root-owner-group -Zgzip -z1 --build "$TREE" "$FOLDER/sojourn.deb" >/dev/null
cd "$FOLDER"
{
  dpkg-deb --field sojourn.deb
  echo "Filename: ./sojourn.deb"
  echo "Size: $(stat -c %s sojourn.deb)"
  echo "SHA256: $(sha256sum sojourn.deb | cut -d' ' -f1)"
} >Packages
rm -r tree renames
