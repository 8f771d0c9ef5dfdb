#!/usr/bin/env bash
# Install the Debian packages of some lists, if any are missing. Needs root then.
#   tools/setup/packages.sh FILE…
set -euo pipefail
fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }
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
{ apt-get update -q && apt-get install -qy --no-install-recommends "${missing[@]}"; } >"$log" 2>&1 \
  || { tail -n 15 "$log" >&2; fail "apt-get could not install them (log: $log)"; }
rm -f "$log"
