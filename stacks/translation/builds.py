"""Reads `build:` of a stack's services. Services with the same image name and settings share one build."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from flota.specs.dockerfile.stages import IMAGE_CONTEXT, context_name
from flota.specs.errors import did_you_mean
from flota.specs.images.platforms import architecture_in
from flota.stacks.compose.canonical.builds import SERVICE_CONTEXT, is_remote, is_repository
from flota.stacks.compose.finalization import name_built_images
from flota.stacks.compose.loading import Project
from flota.stacks.compose.tree import Map, SourceLocation, copy
from flota.stacks.fields import GENERATE
from flota.stacks.translation.objects import data_of

# Keys that are passed to the builder.
_KNOWN = frozenset(
    {"args", "context", "dockerfile", "dockerfile_inline", "labels", "no_cache", "platforms", "pull", "secrets"}
    | {"additional_contexts", "extra_hosts", "network", "no_cache_filter", "shm_size", "ssh", "tags", "target"}
    | {"ulimits"}
)
# Keys that the builder ignores. Each is accepted only with one of the listed values.
_HARMLESS: Mapping[str, tuple[Any, ...]] = {
    "entitlements": ([], ["network.host"]),
    "isolation": ("", "default"),
    "privileged": (False,),
    "provenance": (False, "false", ""),
    "sbom": (False, "false", ""),
}
_NETWORKS = ("default", "host", "none")
# These keys are ignored, because every node uses its own build cache automatically.
_CACHES = ("cache_from", "cache_to")


@dataclass(frozen=True)
class Build:
    """One image to be built."""

    # The first of `services`. It identifies the build within its stack.
    service: str
    # The service's image first, then `tags`.
    names: tuple[str, ...]
    # An absolute path, or the URL of a Git repository.
    context: str
    # `dockerfile` is a path, absolute or relative to the context. `inline` is the text of an inline Dockerfile.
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
    # Additional build contexts: name → an absolute path or a URL.
    contexts: Mapping[str, str] = field(default_factory=dict)
    # Name → the socket of an SSH agent. An empty value selects the agent of the calling command.
    ssh_agents: Mapping[str, str] = field(default_factory=dict)
    no_cache_stages: tuple[str, ...] = ()
    # NAME:ADDRESS
    hosts: tuple[str, ...] = ()
    # NAME=SOFT:HARD
    ulimits: tuple[str, ...] = ()
    shm_size_bytes: int = 0
    # All services that run the image, including those that only name it.
    services: tuple[str, ...] = ()
    # Maps a context name to the service whose newly built image serves as that context.
    service_contexts: Mapping[str, str] = field(default_factory=dict)
    # The direct and transitive `depends_on` dependencies whose images are also built.
    depends_on: tuple[str, ...] = ()
    # The architectures from `platforms`; empty means any.
    architectures: tuple[str, ...] = ()


def take_builds(
    project: Project, stack: str, *, building: bool | Collection[str], preview: bool
) -> tuple[Project, list[Build]]:
    """Return the project with an `image` in place of each `build` that is used, and those builds.

    `building` has the keys of the services to build, or is True for all. If it is False, a service without an `image`
    is refused, or with `preview` is built. Raises ComposeError.
    """
    if not any("build" in service for service in project.tree["services"].values()):
        return project, []
    project = replace(project, tree=copy(project.tree))
    services = project.tree["services"]
    location = SourceLocation(project.tree.place, ()).of(project.tree, "services")
    used = [name for name, one in services.items() if "build" in one]
    if building is False:
        used = [name for name in used if not services[name].get("image")]
    elif building is not True:
        used = [name for name in used if name in building]
    if used and building is False and not preview:
        location.of(services, used[0]).of(services[used[0]], "build").fail(
            "its image is built with flota stack deploy --build; or name an existing image with image:"
        )
    bases = _add_disabled_bases(services, used, project.disabled)
    name_built_images(project.tree, stack)
    groups = _groups(services, used + bases)
    built = {name for group in groups for name in group}
    builds = [
        _build(group, location.of(services, group[0]).of(services[group[0]], "build"), project, built)
        for group in groups
    ]
    for name in used:
        services[name].drop("build")
    for name in bases:
        services.drop(name)
    return project, builds


def _add_disabled_bases(services: Map, used: list[str], disabled: Mapping[str, Map]) -> list[str]:
    """Add and return the disabled services that are used as `service:` build contexts. They are built, not deployed."""
    added, waiting = [], list(used)
    while waiting:
        for value in services[waiting.pop()]["build"].get("additional_contexts", {}).values():
            name = value.removeprefix(SERVICE_CONTEXT)
            if name != value and name not in services and "build" in disabled.get(name, ()):
                services.put(name, copy(disabled[name]), disabled[name].place)
                services[name].drop("depends_on")
                added.append(name)
                waiting.append(name)
    return added


def ambiguous_images(services: Map) -> set[str]:
    """Return the image names that several services use for different builds."""
    builds = {(one["image"], repr(one["build"])) for one in services.values() if "build" in one and one.get("image")}
    return {image for image, count in Counter(image for image, _ in builds).items() if count > 1}


def _groups(services: Map, used: list[str]) -> list[list[str]]:
    """Group the services by build. The first service of each group has the `build` key."""
    groups: dict[tuple[str, str], list[str]] = {}
    by_image: dict[str, list[str]] = {}
    for name in used:
        image, given = services[name]["image"], services[name]["build"]
        group = groups.setdefault((image, repr(given)), [])
        group.append(name)
        by_image.update(dict.fromkeys(map(context_name, (image, *given.get("tags", ()))), group))
    for name, service in services.items():
        if name not in used and context_name(service["image"]) in by_image:
            by_image[context_name(service["image"])].append(name)
    return list(groups.values())


def _build(group: list[str], location: SourceLocation, project: Project, built: set[str]) -> Build:
    services = project.tree["services"]
    image, given = services[group[0]]["image"], services[group[0]]["build"]
    for key, value in given.items():
        if key in _CACHES or key.startswith("x-") or key in _KNOWN or value in _HARMLESS.get(key, ()):
            continue
        location.of(given, key).fail(f"builds have no {key}: leave it out")
    if is_remote(given["context"]) and not is_repository(given["context"]):
        location.of(given, "context").fail("a folder is needed, or a Git repository as URL[#REF[:FOLDER]]")
    if (network := given.get("network")) and network not in _NETWORKS:
        location.of(given, "network").fail(f"{network!r} is not allowed; one of {', '.join(_NETWORKS)} is needed")
    if given.get("dockerfile") and given.get("dockerfile_inline"):
        location.of(given, "dockerfile_inline").fail("dockerfile: and dockerfile_inline: cannot both be given")
    contexts, service_contexts = dict(given.get("additional_contexts", {})), {}
    for name, value in list(contexts.items()):
        if (other := value.removeprefix(SERVICE_CONTEXT)) == value:
            continue
        if other not in services:
            location.of(given, "additional_contexts").fail(
                f"there is no service {other!r}{did_you_mean(other, services)}"
            )
        if other in built:
            service_contexts[name] = other
            del contexts[name]
        else:
            contexts[name] = IMAGE_CONTEXT + services[other]["image"]
    platforms = given.get("platforms", [])
    arguments = {
        key: project.environment.get(key) if value is None else value for key, value in given.get("args", {}).items()
    }
    return Build(
        group[0],
        (image, *given.get("tags", ())),
        given["context"],
        given.get("dockerfile", ""),
        given.get("dockerfile_inline", ""),
        given.get("target", ""),
        platforms[0] if len(platforms) == 1 else "",
        given.get("pull", False),
        given.get("no_cache", False),
        {key: value for key, value in arguments.items() if value is not None},
        given.get("labels", {}),
        dict(_secret(entry, location.of(given, "secrets"), project) for entry in given.get("secrets", ())),
        given.get("network", ""),
        contexts,
        given.get("ssh", {}),
        no_cache_stages=tuple(given.get("no_cache_filter", ())),
        hosts=tuple(entry.replace("=", ":", 1) for entry in given.get("extra_hosts", ())),
        ulimits=tuple(_ulimit(name, limit) for name, limit in given.get("ulimits", {}).items()),
        shm_size_bytes=int(given.get("shm_size", 0)),
        services=tuple(group),
        service_contexts=service_contexts,
        depends_on=tuple(sorted(_dependencies(services, group[0]) & built)),
        architectures=tuple(filter(None, map(architecture_in, platforms))),
    )


def _ulimit(name: str, limit: int | Map) -> str:
    return f"{name}={limit['soft']}:{limit['hard']}" if isinstance(limit, Map) else f"{name}={limit}:{limit}"


def _dependencies(services: Map, name: str) -> set[str]:
    found: set[str] = set()
    waiting = [name]
    while waiting:
        new = set(services[waiting.pop()].get("depends_on", ())) - found
        found |= new
        waiting += new
    return found


def _secret(entry: Map, location: SourceLocation, project: Project) -> tuple[str, bytes]:
    secrets = project.tree.get("secrets", {})
    source = entry["source"]
    if source not in secrets:
        location.fail(f"secret {source!r} is not defined; define it: secrets: {{{source}: …}} at the top of the file")
    defined = secrets[source]
    if defined.get("external"):
        location.fail(f"secret {source!r} is external: its content is known to the swarm only")
    if GENERATE in defined:
        location.fail(f"secret {source!r} is generated: its content is known to the swarm only")
    top = SourceLocation(project.tree.place, ()).of(project.tree, "secrets").of(secrets, source)
    return entry.get("target", source), data_of(defined, top, project.environment)
