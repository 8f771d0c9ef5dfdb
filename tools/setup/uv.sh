#!/usr/bin/env bash
# Put uv, which installs Python packages as uv.lock pins them, at .cache/uv/bin/uv. Needs no root.
set -euo pipefail
cd "$(dirname "$0")/../.."
[ ! -x .cache/uv/bin/uv ] || exit 0
printf '\033[2m· installing uv\033[0m\n'
rm -rf .cache/uv
install=(install --quiet --disable-pip-version-check --requirement tools/setup/uv.txt)
# Nothing is installed outside .cache, so pip's precautions for the system's packages do not apply.
export PIP_ROOT_USER_ACTION=ignore PIP_REQUIRE_VIRTUALENV=false
for python in /usr/bin/python3 python3; do
  if "$python" -c 'import pip' 2>/dev/null; then
    exec "$python" -m pip "${install[@]}" --target .cache/uv
  elif "$python" -c 'import ensurepip' 2>/dev/null; then
    "$python" -m venv .cache/uv
    exec .cache/uv/bin/python -m pip "${install[@]}"
  fi
done
if command -v uv >/dev/null; then
  mkdir -p .cache/uv/bin
  exec ln -s "$(command -v uv)" .cache/uv/bin/uv
fi
# Debian's Python comes without pip. Any user may download its package, and pip runs from the wheel in it.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
(cd "$scratch" && apt-get download -qq python3-pip-whl && dpkg-deb -x ./*.deb .) >/dev/null 2>&1 \
  || { echo "setup: needs uv, or a Python with pip or venv (Debian: sudo apt update && sudo apt install python3-venv)" >&2; exit 1; }
python3 "$(echo "$scratch"/usr/share/python-wheels/pip-*.whl)/pip" "${install[@]}" --target .cache/uv
