"""The version of the installed flota."""

from functools import cache
from importlib.metadata import PackageNotFoundError, distributions


@cache
def release() -> str:
    """Return the version of this flota release.

    `importlib.metadata.version` would import the parser of e-mails, which takes a tenth of a short command's time.
    """
    for installed in distributions(name="flota"):
        for line in (installed.read_text("METADATA") or installed.read_text("PKG-INFO") or "").splitlines():
            if line.startswith("Version:"):
                return line.removeprefix("Version:").strip()
    raise PackageNotFoundError("flota")
