"""Versions of Debian packages, as deb-version(7) defines them."""

import re
import time
from importlib.metadata import version as version_of
from itertools import zip_longest

from flota.integrations.package_files import running_version
from flota.v1.upgrades_pb2 import PackageSources

_BUILD = re.compile(r"\+build\.\d{14}\.[0-9a-f]+$")


def own_version() -> str:
    """Return the version of the Debian package that this command belongs to, or would build."""
    return running_version() or debian_version(version_of("flota"))


def build_version(release: str, sources: PackageSources) -> str:
    """Return the version that tells a build apart from other builds of its release."""
    return f"{release}+build.{time.strftime('%Y%m%d%H%M%S', time.gmtime(sources.changed_at))}.{sources.digest}"


def release_of(version: str) -> str:
    """Return a version without the part that `build_version` adds."""
    return _BUILD.sub("", version)


def is_build_of(version: str, sources: PackageSources) -> bool:
    """Whether `build_version` made the version for the same files."""
    return version != release_of(version) and version.endswith(f".{sources.digest}")


def debian_version(version: str) -> str:
    """The version of a Python package in Debian's notation, in which a tilde marks a pre-release."""
    public, plus, local = version.partition("+")
    return re.sub(r"(?<=\d)(a|b|rc)(?=\d)", r"~\1", public).replace(".dev", "~~dev") + plus + local


def is_newer(one: str, other: str) -> bool:
    """Whether dpkg sorts `one` after `other`."""
    for ours, theirs in zip(_parts(one), _parts(other), strict=True):
        for left, right in zip_longest(_runs(ours), _runs(theirs), fillvalue=([0], 0)):
            if left != right:
                return left > right
    return False


def _parts(version: str) -> tuple[str, str, str]:
    """Epoch, upstream version and revision."""
    epoch, rest = version.split(":", 1) if ":" in version else ("", version)
    upstream, revision = rest.rsplit("-", 1) if "-" in rest else (rest, "")
    return epoch, upstream, revision


def _runs(part: str) -> list[tuple[list[int], int]]:
    """Split a version part into (text, number) sort keys.

    A tilde sorts before the end of the text, and letters sort before other characters.
    """
    return [
        ([-1 if one == "~" else ord(one) + 256 * (not one.isalpha()) for one in text] + [0], int(digits or 0))
        for text, digits in re.findall(r"(\D*)(\d*)", part)
    ]
