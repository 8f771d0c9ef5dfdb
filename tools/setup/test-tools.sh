#!/usr/bin/env bash
# Install or download the programs that tests run (tests/needs.py). Needs root; skips steps that are already done.
#   tools/setup/test-tools.sh [--pinned]     --pinned: only what the gate's tests run
# Each program has an exact version, or comes from a stable release of Debian. Only the newest HAProxy has neither.
# An unavailable program is not an error here: its tests are skipped locally, and fail in CI.
set -euo pipefail
cd "$(dirname "$0")/../.."
say() { printf '\033[2m· %s\033[0m\n' "$*"; }

# Programs that Debian 12 lacks, such as the newest Docker client, buildx and Compose v2.
fetch_conda() {  # FOLDER PROGRAM PACKAGE…: the packages are installed in .cache/FOLDER
  [ "$(cat ".cache/$1/pins" 2>/dev/null)" != "${*:3}" ] && command -v micromamba >/dev/null || return 0
  say "fetching ${*:3} of conda-forge, for tests"
  rm -rf ".cache/$1"
  micromamba create --quiet --yes --prefix "$PWD/.cache/$1" --channel conda-forge --override-channels "${@:3}" \
    >/dev/null 2>&1 && echo "${*:3}" >".cache/$1/pins" || say "$2 is unavailable"
}
# These are fetched while apt runs.
{
  fetch_conda buildx docker-buildx docker-cli=29.5.2 docker-buildx=0.34.1
  fetch_conda traefik traefik traefik=3.7.1
  # Debian 12's rclone cannot serve S3.
  fetch_conda rclone rclone rclone=1.73.3
  fetch_conda oauth2-proxy oauth2-proxy oauth2-proxy=7.15.1
  fetch_conda cosign cosign cosign=3.0.4
  fetch_conda sops sops go-sops=3.13.1
  fetch_conda compose docker-compose docker-compose=5.5.1
  # The version of stacks/examples/postgres.
  fetch_conda postgres postgres postgresql=17.10
} &
trap wait EXIT

tools/setup/packages.sh --optional tools/setup/debian-packages-tests.txt

# Extract only single files, because installing these packages would start their daemons on this machine.
fetch_program() {  # PACKAGE FILE NAME: the package's file becomes .cache/NAME
  [ ! -x ".cache/$3" ] || return 0
  say "fetching ${2##*/} of Debian's $1, for tests"
  local scratch; scratch=$(mktemp -d)
  mkdir -p ".cache/${3%/*}"
  if (cd "$scratch" && { apt-get download -qq "$1" || { apt-get update -q && apt-get download -qq "$1"; }; }) \
      >"$scratch/log" 2>&1; then
    dpkg-deb --fsys-tarfile "$scratch"/"$1"_*.deb | tar -xO ".$2" >".cache/$3.part" \
      && chmod 0755 ".cache/$3.part" && mv ".cache/$3.part" ".cache/$3" || say "Debian's $1 has no $2"
  else
    say "Debian's $1 is unavailable"
  fi
  rm -rf "$scratch"
}
fetch_program docker.io /usr/bin/docker docker/docker
# Debian 12 has Docker 20.10. The take-over's tests and the benchmarks share Debian 13's 26.1.
[ -x .cache/docker-13/dockerd ] || tools/setup/debian-13.sh "$PWD/.cache/docker-13" /usr/sbin/dockerd docker.io docker-cli \
  docker-buildx containerd >/dev/null 2>&1 || say "Debian 13's Docker is unavailable"
fetch_program docker.io /usr/sbin/dockerd dockerd/dockerd
fetch_program docker.io /usr/sbin/docker-proxy dockerd/docker-proxy
fetch_program containerd /usr/bin/containerd dockerd/containerd
fetch_program containerd /usr/bin/containerd-shim-runc-v2 dockerd/containerd-shim-runc-v2
fetch_program openssh-server /usr/sbin/sshd ssh/sshd
fetch_program haproxy /usr/sbin/haproxy haproxy/haproxy
haproxy=(/usr/sbin/haproxy haproxy libcrypt1 libgcc-s1 libjemalloc2 liblua5.4-0 libopentracing-c-wrapper0t64 libopentracing1
  libpcre2-8-0 libssl3t64 libstdc++6 libzstd1 zlib1g)
[ -x .cache/haproxy-13/haproxy ] || tools/setup/debian-13.sh "$PWD/.cache/haproxy-13" "${haproxy[@]}" >/dev/null 2>&1 \
  || say "Debian 13's haproxy is unavailable"
[ "${1-}" = --pinned ] || [ -x .cache/haproxy-newest/haproxy ] \
  || DEBIAN_SUITE="sid experimental" tools/setup/debian-13.sh "$PWD/.cache/haproxy-newest" "${haproxy[@]}" >/dev/null 2>&1 \
  || say "Debian's newest haproxy is unavailable"
# Debian 12's pebble does not support ACME Renewal Information (ARI).
[ -x .cache/pebble/pebble ] || tools/setup/debian-13.sh "$PWD/.cache/pebble" /usr/bin/pebble pebble >/dev/null 2>&1 \
  || say "Debian 13's pebble is unavailable"
[ -x .cache/bind/named ] || tools/setup/debian-13.sh "$PWD/.cache/bind" /usr/sbin/named bind9 bind9-libs libcap2 libcom-err2 \
  libfstrm0 libgcc-s1 libgssapi-krb5-2 libjemalloc2 libjson-c5 libk5crypto3 libkeyutils1 libkrb5-3 libkrb5support0 liblmdb0 liblzma5 \
  libmaxminddb0 libnghttp2-14 libprotobuf-c1 libssl3t64 libstdc++6 liburcu8t64 libuv1t64 libxml2 libzstd1 zlib1g >/dev/null 2>&1 \
  || say "Debian 13's BIND is unavailable"
[ -x .cache/ntfy/ntfy ] || tools/setup/debian-13.sh "$PWD/.cache/ntfy" /usr/bin/ntfy ntfy libsqlite3-0 >/dev/null 2>&1 \
  || say "Debian 13's ntfy is unavailable"
fetch_program runc /usr/sbin/runc runc/runc
[ -x .cache/runc/runc ] || fetch_program runc /usr/bin/runc runc/runc
fetch_program caddy /usr/bin/caddy caddy/caddy
fetch_program apparmor /sbin/apparmor_parser apparmor/apparmor_parser
fetch_program prometheus /usr/bin/prometheus prometheus/prometheus
fetch_program prometheus /usr/bin/promtool prometheus/promtool
fetch_program libusrsctp2 "/usr/lib/$(dpkg-architecture -q DEB_HOST_MULTIARCH 2>/dev/null || echo x86_64-linux-gnu)/libusrsctp.so.2.0.0" \
  usrsctp/libusrsctp.so
for library in libfiu.so.1.1 fiu/fiu_run_preload.so fiu/fiu_posix_preload.so; do
  fetch_program libfiu0 "/usr/lib/$library" "fiu/${library##*/}"
done

# An OpenID provider, in a separate virtual environment. Its zxcvbn-rs-py has no wheel for Python 3.15.
if ! cmp -s tools/setup/canaille.txt .cache/canaille/pins; then
  say "fetching Canaille, for tests"
  { tools/setup/uv.sh && .cache/uv/bin/uv venv --quiet --clear --python /usr/bin/python3 .cache/canaille \
    && .cache/uv/bin/uv pip install --quiet --python .cache/canaille --requirement tools/setup/canaille.txt \
    && cp tools/setup/canaille.txt .cache/canaille/pins; } >/dev/null 2>&1 || say "canaille is unavailable"
fi

# The accessibility checker that runs in the dashboard's pages.
axe="axe-core-4.14.2"
if [ ! -f ".cache/$axe/axe.min.js" ]; then
  say "fetching axe-core, for tests"
  mkdir -p ".cache/$axe"
  (cd ".cache/$axe" && npm pack "axe-core@${axe##*-}" && tar -xzf "$axe.tgz" --strip-components=1 package/axe.min.js) \
    >/dev/null 2>&1 || say "axe-core is unavailable (it needs npm)"
fi
