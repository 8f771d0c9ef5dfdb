#!/usr/bin/env bash
# uv, which installs Python packages as uv.lock pins them, in .cache/uv. Needs python3-venv.
#   tools/setup/uv.sh [PYTHON]
set -euo pipefail
cd "$(dirname "$0")/../.."
[ ! -x .cache/uv/bin/uv ] || exit 0
printf '\033[2m· installing uv\033[0m\n'
"${1:-python3}" -m venv .cache/uv
.cache/uv/bin/python -m pip install --quiet --disable-pip-version-check uv
