"""Normalizes entry points, VOLUMEs and health tests as Docker does, for tasks and standalone containers. Pure."""

import posixpath
from collections.abc import Iterable, Sequence

from flota.v1.specs_pb2 import ContainerSpec

_SHELL = ("/bin/sh", "-c")


def command_words(value: str | Sequence[str] | None) -> list[str]:
    """Return the words of a Cmd or an Entrypoint. A string is a single word."""
    return [value] if isinstance(value, str) else list(value or ())


def nano_cpus_of(quota: int, period: int) -> int:
    """Convert a CPU quota to a limit. Both arguments are microseconds, and a period of 0 is the kernel's default."""
    return quota * 10**9 // (period or 100_000)


def entrypoint_words(value: str | Sequence[str] | None) -> list[str]:
    """Like `command_words`, but [""] means that there is no entry point."""
    words = command_words(value)
    return [] if words == [""] else words


def command_line(spec: ContainerSpec, image_entrypoint: Sequence[str], image_command: Sequence[str]) -> list[str]:
    """Return what the container runs. An entry point in the spec, even a blank one, discards the image's command."""
    if spec.command:
        return [*entrypoint_words(spec.command), *spec.args]
    return [*entrypoint_words(() if spec.no_entrypoint else image_entrypoint), *(spec.args or image_command)]


def absolute_path(path: str) -> str:
    """Normalize a path in a container. A relative path starts at the root."""
    return posixpath.normpath("/" + path.lstrip("/"))


def volume_paths(declared: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct mount targets of an image's VOLUMEs. The root cannot be one."""
    return tuple(path for path in dict.fromkeys(map(absolute_path, declared)) if path != "/")


def health_command(test: Sequence[str]) -> tuple[str, ...]:
    """Return the command of a health test. It is empty for NONE, for an unknown kind, and for a kind without words."""
    kind, *words = test or ["NONE"]
    if kind == "CMD-SHELL" and words:
        return (*_SHELL, *words)
    return tuple(words) if kind == "CMD" else ()


def health_test_warning(test: Sequence[str]) -> str:
    """Return a warning if the shell ignores words of the test, or else "". They only become $0, $1 and so on."""
    if len(test) > 2 and test[0] == "CMD-SHELL" and "$" not in test[1]:
        return "CMD-SHELL runs only the first item after it: write the command as one string, or use CMD"
    return ""
