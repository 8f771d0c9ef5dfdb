"""Image references, [HOST[:PORT]/]PATH[:TAG][@DIGEST], in familiar and fully qualified form.

The grammar and the defaults are those of the distribution project's reference package: `busybox` stands for
`docker.io/library/busybox:latest`. Pure.
"""

import re
from dataclasses import dataclass, replace

_PATH_PART = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_HOST_PART = r"(?:[a-zA-Z0-9]|[a-zA-Z0-9][a-zA-Z0-9-]*[a-zA-Z0-9])"
_HOST = rf"(?:{_HOST_PART}(?:\.{_HOST_PART})*|\[[0-9a-fA-F:]+\])(?::[0-9]{{1,5}})?"
_REFERENCE = re.compile(
    rf"(?P<name>(?:{_HOST}/)?{_PATH_PART}(?:/{_PATH_PART})*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?"
    r"(?:@(?P<digest>[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,}))?",
    re.ASCII,
)
_MAX_NAME = 255
_HUB = "docker.io"
_OFFICIAL = "library/"
_LATEST = "latest"


@dataclass(frozen=True, order=True)
class ImageReference:
    """A fully qualified image reference. `str` returns the full form, `familiar` the short form."""

    host: str
    path: str
    tag: str = ""
    digest: str = ""

    @classmethod
    def parse(cls, text: str) -> ImageReference:
        """Parse a reference. Raises ValueError with the reason if it is invalid."""
        found = _REFERENCE.fullmatch(text)
        if found is None:
            hint = "repository names are lower case; " if text != text.lower() else ""
            raise ValueError(f"{hint}allowed is [HOST[:PORT]/]NAME[:TAG][@DIGEST]")
        if len(found["name"]) > _MAX_NAME:
            raise ValueError(f"its name is longer than {_MAX_NAME} characters")
        host, slash, path = found["name"].partition("/")
        if not slash or not ("." in host or ":" in host or host == "localhost" or host != host.lower()):
            host, path = _HUB, found["name"]
        elif host == f"index.{_HUB}":
            host = _HUB
        if host == _HUB and "/" not in path:
            path = _OFFICIAL + path
        return cls(host, path, found["tag"] or "", (found["digest"] or "").lower())

    @property
    def name(self) -> str:
        """The full name without tag and digest, such as docker.io/library/busybox."""
        return f"{self.host}/{self.path}"

    @property
    def familiar_name(self) -> str:
        """The short name without tag and digest, such as busybox."""
        if self.host != _HUB:
            return self.name
        short = self.path.removeprefix(_OFFICIAL)
        # Skip a short form that would be parsed as a different name.
        for candidate in (short, self.path):
            if ImageReference.parse(candidate).name == self.name:
                return candidate
        return self.name

    @property
    def familiar(self) -> str:
        """The short reference, such as busybox:latest."""
        return self.familiar_name + self._suffix()

    def tagged(self) -> ImageReference:
        """Return the reference with the tag `latest` if it has neither tag nor digest."""
        return self if self.tag or self.digest else replace(self, tag=_LATEST)

    def __str__(self) -> str:
        return self.name + self._suffix()

    def _suffix(self) -> str:
        return (f":{self.tag}" if self.tag else "") + (f"@{self.digest}" if self.digest else "")
