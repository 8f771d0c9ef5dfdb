#!/usr/bin/env bash
# haproxy-13.sh FOLDER: unpack Debian 13's HAProxy with its libraries; FOLDER/haproxy runs it on any Debian. For tests.
set -euo pipefail
folder=$1 scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
mkdir -p lists/partial cache "$folder"
echo 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main' >sources.list
# Lists of its own, so that the machine's packages stay as they are.
apt=(apt-get -qq -o "Dir::Etc::sourcelist=$scratch/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$scratch/lists"
  -o "Dir::Cache=$scratch/cache" -o Dir::State::status=/dev/null)
"${apt[@]}" update
"${apt[@]}" download haproxy libc6 libcrypt1 libgcc-s1 libjemalloc2 liblua5.4-0 libopentracing-c-wrapper0t64 libopentracing1 \
  libpcre2-8-0 libssl3t64 libstdc++6 libzstd1 zlib1g
for package in *.deb; do dpkg-deb --extract "$package" "$folder/root"; done
cat >"$folder/haproxy.part" <<'END'
#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/root
set -- "$root"/usr/lib/*-linux-gnu/ld-linux*.so.* --library-path "$(echo "$root"/usr/lib/*-linux-gnu)" "$root/usr/sbin/haproxy" "$@"
exec "$@"
END
chmod 0755 "$folder/haproxy.part"
mv "$folder/haproxy.part" "$folder/haproxy"
