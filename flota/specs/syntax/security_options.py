"""Parses Docker's security options (`docker run --security-opt`, `security_opt:`). Pure."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from flota.v1.specs_pb2 import ContainerSpec

_TRUE, _FALSE = ("", "true"), ("false",)
# Options that are accepted but set nothing. flota applies no SELinux labels.
_ACCEPTED = frozenset({("label", "disable"), ("seccomp", "builtin"), ("seccomp", "default")})


@dataclass(frozen=True)
class Security:
    """The parsed options, and the unsupported ones."""

    no_new_privileges: bool = False
    seccomp_unconfined: bool = False
    # The profile as JSON: Docker's clients send the content of the file.
    seccomp_profile: str = ""
    # The name of a profile, or "unconfined".
    apparmor: str = ""
    unknown: tuple[str, ...] = ()

    def apply(self, container: ContainerSpec) -> None:
        """Set the container's fields, which have the same names."""
        for name in ("no_new_privileges", "seccomp_unconfined", "seccomp_profile", "apparmor"):
            setattr(container, name, getattr(self, name))


def written(container: ContainerSpec) -> list[str]:
    """Format a container's settings as security options."""
    words = {
        "no-new-privileges": container.no_new_privileges,
        "seccomp=unconfined": container.seccomp_unconfined,
        f"seccomp={container.seccomp_profile}": container.seccomp_profile,
        f"apparmor={container.apparmor}": container.apparmor,
    }
    return [text for text, is_set in words.items() if is_set]


def security_options(texts: Iterable[str]) -> Security:
    """Parse options of the form NAME, NAME=VALUE or NAME:VALUE. The last option with a given name wins."""
    no_new_privileges = unconfined = False
    profile = apparmor = ""
    unknown = []
    for text in texts:
        name, value = (*re.split("[:=]", text, maxsplit=1), "")[:2]
        if name == "no-new-privileges" and value in _TRUE + _FALSE:
            no_new_privileges = value in _TRUE
        elif (name, value) == ("seccomp", "unconfined"):
            unconfined, profile = True, ""
        elif name == "seccomp" and value.startswith("{"):
            unconfined, profile = False, value
        elif name == "apparmor" and value:
            apparmor = value
        elif (name, value) not in _ACCEPTED:
            unknown.append(text)
        elif name == "seccomp":
            unconfined, profile = False, ""
    return Security(no_new_privileges, unconfined, profile, apparmor, tuple(unknown))
