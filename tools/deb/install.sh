#!/bin/sh
# Install flota on Debian, Ubuntu or a derivative: add the apt source with its key, and install the package.
#
#   install.sh                                      install or upgrade
#   install.sh swarm init                           … and run this flota command to create a swarm
#   install.sh swarm join --token TOKEN HOST        … or join one
set -eu
fail() { echo "install: $*" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail "needs root (sudo sh install.sh)"
command -v apt-get >/dev/null || fail "needs Debian, Ubuntu or a derivative: apt-get was not found"

# If the URL is empty, the repository is the folder that contains this script.
url="@url@"
[ -n "$url" ] || url="file://$(cd "$(dirname "$0")" && pwd)"
cat > /etc/apt/sources.list.d/flota.sources <<SOURCE
Types: deb
URIs: $url
Suites: stable
Components: main
Signed-By:
@key@
SOURCE

export DEBIAN_FRONTEND=noninteractive FLOTA_HOST=unix:///run/flota/flota.sock
log=$(mktemp)
for step in "update -q" "install -qy --no-install-recommends flota"; do
  tries=0
  # shellcheck disable=SC2086
  until apt-get -o DPkg::Lock::Timeout=300 $step >"$log" 2>&1; do
    # On a fresh machine, automatic updates often hold apt's lock.
    if ! grep -q "Could not get lock" "$log" || [ $tries -ge 60 ]; then
      tail -n 15 "$log" >&2; fail "apt-get $step failed (log: $log)"
    fi
    [ $tries -gt 0 ] || echo "apt is busy with something else: waiting" >&2
    tries=$((tries + 1)); sleep 5
  done
done
rm -f "$log"
flota --version
if [ $# -gt 0 ]; then
  flota "$@"
elif [ -d /run/systemd/system ] && [ "$(flota info --format '{{.Swarm.LocalNodeState}}')" = inactive ]; then
  echo "Begin a swarm:  flota swarm init"
  echo "Or join one:    flota swarm join --token TOKEN HOST   (flota swarm join-token worker prints the line)"
fi
