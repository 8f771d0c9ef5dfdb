"""Reads `build:` of a service into its canonical form: a mapping whose context, if given, is an absolute path."""

import re
from typing import Any

from flota.specs.syntax.mounts import absolute
from flota.stacks.compose.canonical import entries
from flota.stacks.compose.canonical.simple_values import (
    Reader,
    fields,
    flag,
    pairs,
    size,
    text,
    unique_texts,
    unless_empty,
)
from flota.stacks.compose.tree import Map, SourceLocation

SERVICE_CONTEXT = "service:"
_REPOSITORY = re.compile(r"(?:(?:https?|ssh|git)://|git@|github\.com/)[^?]+")
_ARCHIVES = (".tar", ".gz", ".tgz", ".bz2", ".xz", ".zst", ".zip")

_BUILD = fields(
    {
        # A null value is taken from the environment of the build command.
        "args": pairs(None),
        "labels": pairs(),
        "additional_contexts": pairs(),
        "ssh": pairs(),
        **dict.fromkeys(("context", "dockerfile", "dockerfile_inline", "network", "target"), text),
        **dict.fromkeys(("no_cache", "privileged", "pull"), unless_empty(flag)),
        **dict.fromkeys(
            ("cache_from", "cache_to", "entitlements", "no_cache_filter", "platforms", "tags"), unique_texts
        ),
        "extra_hosts": entries.extra_hosts,
        "shm_size": unless_empty(size),
        "ulimits": entries.ulimits,
        "secrets": entries.references,
    }
)


def is_remote(context: str) -> bool:
    """Whether a context is remote: a repository, or an archive on a server."""
    return "://" in context or context.startswith(("git@", "github.com/"))


def is_repository(context: str) -> bool:
    """Whether a context is a Git repository, as URL[#REF[:FOLDER]]."""
    url = context.partition("#")[0]
    return _REPOSITORY.fullmatch(url) is not None and not url.endswith(_ARCHIVES)


def build(folder: str) -> Reader:
    """Return the reader for `build:`. Relative paths start at `folder`, and a plain string is the context."""

    def read(value: Any, location: SourceLocation) -> Map:
        if isinstance(value, Map):
            made: Map = _BUILD(value, location)
        else:
            made = Map(location.place)
            made.put("context", text(value, location))
        if "context" in made and not is_remote(made["context"]):
            made["context"] = absolute(made["context"] or ".", folder)
        further = made.get("additional_contexts", {})
        for name, given in list(further.items()):
            if not is_remote(given) and not given.startswith(SERVICE_CONTEXT):
                further[name] = absolute(given, folder)
        agents = made.get("ssh", {})
        for name, given in list(agents.items()):
            agents[name] = given and absolute(given, folder)
        return made

    return read
