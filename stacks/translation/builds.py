"""The builds of `stack deploy --build`: the services with `build:`, each image once."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from flota.stacks.compose.canonical.builds import is_remote
from flota.stacks.compose.loading import Project
from flota.stacks.compose.tree import Map, Spot
from flota.stacks.translation.objects import data_of

# Keys that are passed on, and those without effect here: descriptions, or options of other builders.
_KNOWN = frozenset(
    {"args", "context", "dockerfile", "dockerfile_inline", "labels", "no_cache", "platforms", "pull", "secrets"}
    | {"additional_contexts", "ssh", "tags", "target"}
)
# Key → the only values that are allowed.
_HARMLESS: Mapping[str, tuple[Any, ...]] = {
    "isolation": ("default",),
    "network": ("default", "host", "none"),
    "privileged": (False,),
    "provenance": (False, "false"),
    "sbom": (False, "false"),
}
# Every node has its own build cache, which is used automatically.
_CACHES = ("cache_from", "cache_to")


@dataclass(frozen=True)
class Build:
    """One image to be built."""

    service: str
    # The service's image first, then `tags`.
    names: tuple[str, ...]
    context: str
    # Path relative to the context, or absolute; or the Dockerfile's text.
    dockerfile: str
    inline: str
    target: str
    platform: str
    pull: bool
    no_cache: bool
    arguments: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    secrets: Mapping[str, bytes] = field(default_factory=dict)
    network: str = ""
    # Name → an absolute path or an address.
    contexts: Mapping[str, str] = field(default_factory=dict)
    # Name → the socket of an SSH agent; empty for that of the command.
    ssh_agents: Mapping[str, str] = field(default_factory=dict)


def take_builds(project: Project) -> list[Build]:
    """Read `build:` of all services, and remove it from them. Raises ComposeError."""
    tree = project.tree
    services = tree["services"]
    spot = Spot(tree.place, ()).of(tree, "services")
    found: dict[tuple[str, str], Build] = {}
    for name, service in services.items():
        if "build" in service:
            here = spot.of(services, name).of(service, "build")
            build = _build(name, service["image"], service["build"], here, project)
            # An image shared by services is built once, if their settings are the same.
            found.setdefault((service["image"], repr(service["build"])), build)
            service.drop("build")
    return list(found.values())


def _build(name: str, image: str, given: Map, spot: Spot, project: Project) -> Build:
    for key, value in given.items():
        if key in _CACHES or key.startswith("x-") or key in _KNOWN or value in _HARMLESS.get(key, ()):
            continue
        spot.of(given, key).fail(f"builds have no {key}: leave it out")
    if is_remote(given["context"]):
        spot.of(given, "context").fail("only a folder of this machine can be built")
    if "dockerfile" in given and "dockerfile_inline" in given:
        spot.of(given, "dockerfile_inline").fail("dockerfile: and dockerfile_inline: cannot both be given")
    for value in given.get("additional_contexts", {}).values():
        if value.startswith("service:"):
            spot.of(given, "additional_contexts").fail(
                f"{value} is not supported: name its image, docker-image://IMAGE"
            )
    platforms = given.get("platforms", [])
    if len(platforms) > 1:
        spot.of(given, "platforms").fail("a node builds for itself only: name one platform, or none")
    arguments = {
        key: project.environment.get(key) if value is None else value for key, value in given.get("args", {}).items()
    }
    return Build(
        name,
        (image, *given.get("tags", ())),
        given["context"],
        given.get("dockerfile", ""),
        given.get("dockerfile_inline", ""),
        given.get("target", ""),
        next(iter(platforms), ""),
        given.get("pull", False),
        given.get("no_cache", False),
        {key: value for key, value in arguments.items() if value is not None},
        given.get("labels", {}),
        dict(_secret(entry, spot.of(given, "secrets"), project) for entry in given.get("secrets", ())),
        given.get("network", ""),
        given.get("additional_contexts", {}),
        given.get("ssh", {}),
    )


def _secret(entry: Map, spot: Spot, project: Project) -> tuple[str, bytes]:
    secrets = project.tree.get("secrets", {})
    source = entry["source"]
    if source not in secrets:
        spot.fail(f"secret {source!r} is not defined; define it: secrets: {{{source}: …}} at the top of the file")
    defined = secrets[source]
    if defined.get("external"):
        spot.fail(f"secret {source!r} is external: its content is known to the swarm only")
    top = Spot(project.tree.place, ()).of(project.tree, "secrets").of(secrets, source)
    return entry.get("target", source), data_of(defined, top, project.environment)
