"""Variables that take their value from a secret: `{{secret "TARGET"}}`. Specs hold only this reference."""

import json
import posixpath
import re
from collections.abc import Sequence
from functools import lru_cache

from flota.v1.specs_pb2 import ContainerSpec, ServiceSpec

SECRETS_DIRECTORY = "/run/secrets/"
UNEXPANDED = "a command gets {{secret …}} as it is written: only variables are filled in, so use one through a shell"
_VERSION = re.compile(r"\.[0-9]+$")
_REFERENCE = re.compile(r"""\{\{-?\s*secret\s+["`]?([^\s"`|}]*)""")


def reference(target: str) -> str:
    """Return the template that expands to the service's secret `target`."""
    return f"{{{{secret {json.dumps(target, ensure_ascii=False)}}}}}"


def secrets_in(value: str) -> tuple[str | None, ...]:
    """The secrets that a variable's value refers to; None for a name that the template computes."""
    return _parsed_secrets(value) if "{{" in value and "secret" in value else ()


@lru_cache(maxsize=256)
def _parsed_secrets(value: str) -> tuple[str | None, ...]:
    # Import it only when needed: few specs have templates.
    from flota.templates import Template, TemplateError

    try:
        return tuple(Template(value, literal=True).calls("secret"))
    except TemplateError:
        return ()


def unexpanded_reference(spec: ServiceSpec) -> str:
    """Return a warning if a command contains a secret reference, which is not expanded there. Otherwise return ""."""
    return UNEXPANDED if secrets_in_commands(spec) else ""


def secrets_in_commands(spec: ServiceSpec) -> set[str]:
    """The targets of the secret references in the service's commands."""
    container = spec.task.container
    hooks = (*container.pre_start, *container.post_start, *container.pre_stop)
    commands = (container.command, container.args, container.healthcheck.test, *(hook.command for hook in hooks))
    # Join the words, because shell splitting may have broken up a reference.
    return {target for words in (*commands, spec.release.command) for target in _REFERENCE.findall(" ".join(words))}


def find_secret(container: ContainerSpec, wanted: str) -> int | None:
    """Return the index of the secret that a template refers to."""
    return find_file(
        wanted, [(secret.file.name, secret.secret_name) for secret in container.secrets], SECRETS_DIRECTORY
    )


def find_file(wanted: str, references: Sequence[tuple[str, str]], directory: str) -> int | None:
    """Return the index of the (target, name) pair that a template refers to.

    Matches the exact target first, as Docker does, then the object's name, then the target's absolute path. The last is
    needed because a stack gives the config `site` the target `/site`. Finally, a plain name matches its numbered
    version, so that a template survives a rotation.
    """
    targets = [target or name for target, name in references]
    for key, keys in (
        (wanted, targets),
        (wanted, [name for _, name in references]),
        (posixpath.join(directory, wanted), [posixpath.join(directory, target) for target in targets]),
        (wanted, [_VERSION.sub("", name) for _, name in references]),
    ):
        if key in keys:
            return keys.index(key)
    return None
