#!/usr/bin/env bash
# debian-13.sh FOLDER PROGRAM PACKAGE…: unpack packages of Debian 13, libraries included. For tests.
# PROGRAM is a path inside the packages. A wrapper with the same base name in FOLDER runs it on any Debian.
# DEBIAN_SUITE names other releases, such as sid. The first PACKAGE is the newest that any of them has.
set -euo pipefail
folder=$1 program=$2 scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
mkdir -p lists/partial cache "$folder"
for suite in ${DEBIAN_SUITE:-trixie}; do
  echo 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian' "$suite" main
done >sources.list
printf 'Package: %s\nPin: version *\nPin-Priority: 500\n' "$3" >preferences
# Use separate package lists, so that the machine's apt state is not changed.
apt=(apt-get -qq -o "Dir::Etc::sourcelist=$scratch/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$scratch/lists"
  -o "Dir::Cache=$scratch/cache" -o Dir::State::status=/dev/null -o "Dir::Etc::preferences=$scratch/preferences")
"${apt[@]}" update
"${apt[@]}" download libc6 "${@:3}"
for package in *.deb; do dpkg-deb --extract "$package" "$folder/root"; done
starter=$folder/${program##*/}
sed "s|PROGRAM|$program|" >"$starter.part" <<'END'
#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/root
set -- "$root"/usr/lib/*-linux-gnu/ld-linux*.so.* --library-path "$(echo "$root"/usr/lib/*-linux-gnu)" "$root"PROGRAM "$@"
exec "$@"
END
chmod 0755 "$starter.part"
mv "$starter.part" "$starter"
