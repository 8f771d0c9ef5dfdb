"""A base image with which an example's Dockerfile builds unchanged in a lab, which reaches no registry and no mirror.

The image is a minimal Debian under the name in the Dockerfile's FROM. Its only apt source is a directory in the image,
which has the packages that the Dockerfile installs.
"""

import hashlib
import json
import re
import subprocess
import tarfile
import tempfile
from pathlib import Path

_CACHE = Path(__file__).resolve().parents[2] / ".cache" / "examples"
_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# mmdebstrap runs these with sh; $1 is the new root directory.
_REPOSITORY = (
    'mkdir -p "$1/debs/partial"',
    'APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qqy --download-only -o Dir::Cache::archives="$1/debs" PACKAGES',
    'cd "$1/debs"',
    'for file in *.deb; do mv "$file" "$(dpkg-deb --field "$file" Package).deb"; done',
    "dpkg-scanpackages . >Packages",
)


def archive(*dockerfiles: Path) -> Path:
    """Return the cached file for `flota image load`, for Dockerfiles with one base. Raises CalledProcessError."""
    text = "".join(dockerfile.read_text() for dockerfile in dockerfiles)
    ((name, suite),) = set(re.findall(r"^FROM (debian:([a-z]+)\S*)", text, re.MULTILINE))
    packages = " ".join(re.findall(r"--no-install-recommends (.+) \\", text))
    file = _CACHE / f"{suite}-{hashlib.sha256(packages.encode()).hexdigest()[:12]}.tar"
    if not file.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as folder:
            _pack(_layer(suite, packages, Path(folder)), name).rename(file)
    return file


def _layer(suite: str, packages: str, work: Path) -> Path:
    root = work / "root"
    slim = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "locale", "man")]
    hook = "--customize-hook=" + " && ".join(_REPOSITORY).replace("PACKAGES", packages)
    subprocess.run(["mmdebstrap", "--quiet", "--variant=minbase", *slim, hook, suite, root], check=True)
    (root / "etc/apt/sources.list").write_text("deb [trusted=yes] file:/debs ./\n")
    # As in Debian's own images, installing a package starts no service.
    policy = root / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    layer = work / "layer.tar"
    subprocess.run(["tar", "--numeric-owner", "--exclude=./dev/*", "-C", root, "-cf", layer, "."], check=True)
    return layer


def _pack(layer: Path, name: str) -> Path:
    """Write an archive as `docker save` does, beside the layer."""
    with layer.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    documents = {
        "config.json": {
            "architecture": subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip(),
            "os": "linux",
            "config": {"Env": [_PATH], "Cmd": ["bash"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        },
        "manifest.json": [{"Config": "config.json", "RepoTags": [name], "Layers": [layer.name]}],
    }
    image = layer.with_name("image.tar")
    with tarfile.open(image, "w") as tar:
        tar.add(layer, layer.name)
        for member, document in documents.items():
            layer.with_name(member).write_text(json.dumps(document))
            tar.add(layer.with_name(member), member)
    return image
