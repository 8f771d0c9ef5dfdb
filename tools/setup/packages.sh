#!/usr/bin/env bash
# Install the missing Debian packages from the given lists. Needs root if any are missing.
#   tools/setup/packages.sh [--optional] FILE…     --optional: skip unavailable packages, and all without root or apt
set -euo pipefail
fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }

optional=""
[ "$1" != --optional ] || { optional=yes; shift; }
if [ -n "$optional" ] && ! { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }; then exit 0; fi
command -v apt-get >/dev/null || fail "needs Debian (apt-get was not found)"

missing=()
while read -r package; do
  dpkg-query -W -f '${db:Status-Abbrev}' "$package" 2>/dev/null | grep -q '^ii' || missing+=("$package")
done < <(grep -hv '^#' "$@")
[ ${#missing[@]} -gt 0 ] || exit 0
[ "$(id -u)" = 0 ] || fail "needs root, to install Debian packages: ${missing[*]}"
printf '\033[2m· installing Debian packages: %s\033[0m\n' "${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
log=$(mktemp)
install() { apt-get install -qy --no-install-recommends "$@" >>"$log" 2>&1; }
if ! { apt-get update -q >"$log" 2>&1 && install "${missing[@]}"; }; then
  [ -n "$optional" ] || { tail -n 15 "$log" >&2; fail "apt-get could not install them (log: $log)"; }
  for package in "${missing[@]}"; do
    install "$package" || printf '\033[2m· %s is unavailable\033[0m\n' "$package"
  done
fi
rm -f "$log"
