#!/usr/bin/env bash
# Install flota's package on a Debian 12 (or newer) machine, and make the machine a swarm node. The script is idempotent:
# it performs only the missing steps.
#
#   provision.sh                                      install flota and start its daemon
#   provision.sh --init [--advertise-addr ADDRESS]    … and create a swarm
#   provision.sh --join HOST[:PORT] --token TOKEN [--advertise-addr ADDRESS]
#                                                     … and join one (the token determines the role)
#   --tokens DIRECTORY   with --init: write worker and manager tokens there; with --join: read them from there
#                        (--role worker|manager selects the token)
#   --deb FILE           the package to install; default: a package of the current sources, built in build/ if missing
#   --build              only build that package, and print its path
#   --files              install the files but start nothing, for building a machine image in a chroot
#
# Needs root. From another computer, `flota node add` does the same for several machines (swarm.sh).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
source=$(dirname "$here")
say() { printf '· %s\n' "$*"; }
fail() { printf 'provision: %s\n' "$*" >&2; exit 1; }

init="" join="" token="" tokens="" role=worker advertise="" deb="" files="" build=""
while [ $# -gt 0 ]; do
  case "$1" in
    --init) init=yes; shift ;;
    --build) build=yes; shift ;;
    --files) files=yes; shift ;;
    --join|--token|--tokens|--role|--advertise-addr|--deb)
      [ $# -ge 2 ] || fail "$1 needs a value"
      case "$1" in
        --join) join=$2 ;; --token) token=$2 ;; --tokens) tokens=$2 ;;
        --role) role=$2 ;; --advertise-addr) advertise=$2 ;; --deb) deb=$2 ;;
      esac
      shift 2 ;;
    *) fail "unknown argument $1 (the top of this file says what there is)" ;;
  esac
done
[ "$(id -u)" = 0 ] || fail "needs root"
[ -z "$init" ] || [ -z "$join" ] || fail "--init and --join exclude each other"
case "$role" in worker|manager) ;; *) fail "invalid --role $role: worker or manager" ;; esac

export DEBIAN_FRONTEND=noninteractive FLOTA_HOST=unix:///run/flota/flota.sock
install_packages() { # PACKAGE…
  apt-get install -qy --no-install-recommends --allow-downgrades "$@" >/dev/null 2>&1 \
    || { apt-get update -q && apt-get install -qy --no-install-recommends --allow-downgrades "$@"; } >/dev/null
}
if [ -z "$deb" ]; then
  say "making flota's package" >&2
  install_packages python3-venv
  deb=$("$source/tools/deb/build" --of-sources)
fi
[ -z "$build" ] || { echo "$deb"; exit; }
[ -f "$deb" ] || fail "--deb $deb: there is no such file"

# Two packages with the same version may differ, so identify the installed package by its digest.
digest=$(sha256sum "$deb" | cut -c1-64)
if [ "$(cat /var/lib/flota/installed-from 2>/dev/null)" != "$digest" ] || ! command -v flota >/dev/null; then
  say "installing $(basename "$deb")"
  install_packages --reinstall "$(realpath "$deb")"
  mkdir -p /var/lib/flota
  echo "$digest" > /var/lib/flota/installed-from
fi
if [ -n "$files" ]; then
  say "flota is installed"
  exit
fi

state=$(flota info --format '{{.Swarm.LocalNodeState}}')
address=(${advertise:+--advertise-addr "$advertise"})
if [ "$state" = active ]; then
  say "this machine is in a swarm already"
elif [ -n "$init" ]; then
  say "beginning a swarm"
  flota swarm init "${address[@]}"
elif [ -n "$join" ]; then
  [ -n "$token" ] || token=$(cat "${tokens:?--join needs --token or --tokens}/$role")
  say "joining the swarm at $join"
  flota swarm join --token "$token" "${address[@]}" "$join"
fi
if [ -n "$init" ] && [ -n "$tokens" ]; then
  mkdir -p "$tokens"
  for one in worker manager; do
    (umask 077; flota swarm join-token -q "$one" > "$tokens/$one")
  done
fi
say "done: $(hostname) runs flota $(flota --version | sed 's/.* //')"
