"""`build:` of a service, canonical: a mapping whose context is an absolute path."""

from __future__ import annotations

from typing import Any

from flota.specs.syntax.mounts import absolute
from flota.stacks.compose.canonical import entries
from flota.stacks.compose.canonical.leaves import Reader, fields, flag, pairs, text, unique_texts
from flota.stacks.compose.tree import Map, Spot

_BUILD = fields(
    {
        # null: the value comes from the environment of the build command.
        "args": pairs(None),
        "labels": pairs(),
        "additional_contexts": pairs(),
        "ssh": pairs(),
        **dict.fromkeys(("context", "dockerfile", "dockerfile_inline", "network", "target"), text),
        **dict.fromkeys(("no_cache", "privileged", "pull"), flag),
        **dict.fromkeys(("cache_from", "cache_to", "platforms", "tags"), unique_texts),
        "secrets": entries.references,
    }
)


def is_remote(context: str) -> bool:
    """Whether a context is remote: a repository, or an archive on a server."""
    return "://" in context or context.startswith(("git@", "github.com/"))


def build(folder: str) -> Reader:
    """Relative paths start at `folder`; a string is the context."""

    def read(value: Any, spot: Spot) -> Map:
        if isinstance(value, Map):
            made: Map = _BUILD(value, spot)
        else:
            made = Map(spot.place)
            made.put("context", text(value, spot))
        context = made.get("context") or "."
        made.put("context", context if is_remote(context) else absolute(context, folder))
        further = made.get("additional_contexts", {})
        for name, given in list(further.items()):
            if not is_remote(given) and not given.startswith("service:"):
                further[name] = absolute(given, folder)
        agents = made.get("ssh", {})
        for name, given in list(agents.items()):
            agents[name] = given and absolute(given, folder)
        return made

    return read
