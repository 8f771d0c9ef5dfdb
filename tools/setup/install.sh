#!/usr/bin/env bash
# Make a fresh Debian 12 machine able to run flota from this checkout: Debian packages, uv, the virtual environment.
# Says in one line each what it is doing; does nothing that is done already. Needs root.
set -euo pipefail
cd "$(dirname "$0")/../.."
say() { printf '\033[2m· %s\033[0m\n' "$*"; }
fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }

[ "$(id -u)" = 0 ] || fail "needs root: containers, namespaces and Debian packages are made here"
tools/setup/packages.sh flota/cli/machine/debian-packages.txt tools/setup/debian-packages-build.txt tools/setup/debian-packages-dev.txt

# What tests drive, programs and a library: only these files, what their packages would start on this machine is not
# installed. Without a file its tests are skipped.
fetch_program() {  # PACKAGE FILE NAME: the package's file becomes .cache/NAME
  [ ! -x ".cache/$3" ] || return 0
  say "fetching ${2##*/} of Debian's $1, for tests"
  local scratch; scratch=$(mktemp -d)
  mkdir -p ".cache/${3%/*}"
  if (cd "$scratch" && { apt-get download -qq "$1" || { apt-get update -q && apt-get download -qq "$1"; }; }) \
      >"$scratch/log" 2>&1; then
    dpkg-deb --fsys-tarfile "$scratch"/"$1"_*.deb | tar -xO ".$2" >".cache/$3.part"
    chmod 0755 ".cache/$3.part" && mv ".cache/$3.part" ".cache/$3"
  else
    say "Debian's $1 cannot be had: tests that need it are skipped"
  fi
  rm -rf "$scratch"
}
fetch_program docker.io /usr/bin/docker docker/docker
fetch_program openssh-server /usr/sbin/sshd ssh/sshd
fetch_program haproxy /usr/sbin/haproxy haproxy/haproxy
fetch_program caddy /usr/bin/caddy caddy/caddy
fetch_program apparmor /sbin/apparmor_parser apparmor/apparmor_parser
fetch_program prometheus /usr/bin/prometheus prometheus/prometheus
fetch_program prometheus /usr/bin/promtool prometheus/promtool
fetch_program libusrsctp2 "/usr/lib/$(dpkg-architecture -q DEB_HOST_MULTIARCH 2>/dev/null || echo x86_64-linux-gnu)/libusrsctp.so.2.0.0" \
  usrsctp/libusrsctp.so
for library in libfiu.so.1.1 fiu/fiu_run_preload.so fiu/fiu_posix_preload.so; do
  fetch_program libfiu0 "/usr/lib/$library" "fiu/${library##*/}"
done
# Docker's newest client with its plugin buildx: Debian has neither.
if [ ! -x .cache/buildx/bin/docker-buildx ] && command -v micromamba >/dev/null; then
  say "fetching docker and buildx of conda-forge, for tests"
  micromamba create --quiet --yes --prefix "$PWD/.cache/buildx" --channel conda-forge --override-channels \
    docker-cli=29.5 docker-buildx=0.34 >/dev/null 2>&1 || say "they cannot be had: tests that need them are skipped"
fi

# Debian's own first: the package runs with it, and it is built with optimizations that a Python from elsewhere in PATH may lack.
python=""
for candidate in /usr/bin/python3 python3 python3.11 python3.12 python3.13; do
  if command -v "$candidate" >/dev/null && "$candidate" -c 'import sys, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
    python=$(command -v "$candidate"); break
  fi
done
[ -n "$python" ] || fail "needs Python 3.11 or newer"

tools/setup/uv.sh "$python"

stamp=.cache/environment.$({ cat uv.lock pyproject.toml; "$python" -VV; echo "$python"; } | sha256sum | cut -c1-16)
if [ ! -e "$stamp" ] || [ ! -x .venv/bin/flota ]; then
  say "installing Python packages as uv.lock pins them"
  .cache/uv/bin/uv sync --quiet --frozen --compile-bytecode --no-python-downloads --python "$python"
  .venv/bin/python -m compileall -q flota proto manager worker overlay stacks >/dev/null
  rm -f .cache/environment.*
  touch "$stamp"
fi
