#!/usr/bin/env bash
# Print the path of a Python 3.15. If none is installed, put that of flota's package into .cache/python. Needs no root.
set -euo pipefail
cd -P "$(dirname "$0")/../.."
version=$(cat .python-version) packaging=$PWD/flota/admin/packaging
folder=$PWD/.cache/python/$(cat "$packaging"/{python.toml,interpreter.py} | sha256sum | cut -c1-16)
if [ ! -e "$folder" ]; then
  # Keep the installed Python that .venv has. Under sudo, PATH and HOME lead to none, and root would rebuild .venv.
  if used=$(cat .venv/interpreter 2>/dev/null) && [[ $used != "$(cat .venv/location)"/.cache/* ]] \
    && [[ $("$used" -V 2>/dev/null) == "Python $version."* ]]; then
    exec echo "$used"
  fi
  ! .cache/uv/bin/uv python find --system --no-project --no-python-downloads "$version" 2>/dev/null || exit 0
  architecture=$(dpkg --print-architecture 2>/dev/null) && [[ $architecture =~ ^(amd64|arm64)$ ]] \
    || { echo "setup: needs Python $version (.cache/uv/bin/uv python install $version)" >&2; exit 1; }
  printf '\033[2m· installing Python %s into .cache\033[0m\n' "$version" >&2
  rm -rf .cache/python
  mkdir -p .cache/python
  # The distribution's Python runs the download. From /, uv does not take the project's Python version.
  .cache/uv/bin/uv --directory / pip install --quiet --python python3 --target "$folder.client" --only-binary :all: \
    --require-hashes --requirement "$packaging/rattler.txt"
  PYTHONPATH=$folder.client python3 -P "$packaging/interpreter.py" "$architecture" "$folder.part"
  "$folder.part/bin/python$version" -I -m compileall -q -j 0 "$folder.part/lib" >&2
  rm -r "$folder.client"
  mv "$folder.part" "$folder"
fi
echo "$folder/bin/python$version"
