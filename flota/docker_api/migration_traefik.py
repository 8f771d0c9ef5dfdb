"""Finds the access rules of a Docker swarm's Traefik that no label has, such as an entry point's middlewares. Pure.

Routes from labels would answer without them. flota reads the rules of entry points from a config.
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import PurePosixPath

from flota.docker_api.docker_swarm import Json
from flota.specs.messages.command_lines import shell_words
from flota.specs.routing.reverse_proxy import MIDDLEWARES, PURPOSE
from flota.specs.syntax.traefik import Sections, is_true, reads_labels, traefik_labels
from flota.v1.specs_pb2 import ServiceSpec

_RULES = frozenset({"http.middlewares", "http.tls.options"})
_OPTION = re.compile(
    r"entrypoints\.([^.]+)\.(address|asdefault|http\.middlewares|http\.tls\.options)(?:\[\d+\])?", re.IGNORECASE
)
_FOLDER = PurePosixPath("/etc/traefik")
_STATIC_FILES = ("traefik.toml", "traefik.yaml", "traefik.yml")
_EXPOSING = re.compile(r"providers\.(docker|swarm)\.exposedbydefault")
_CREATE = f"flota config create --label {PURPOSE}={MIDDLEWARES}"


@dataclass(frozen=True)
class Traefik:
    """What Docker's API shows of Traefik's static settings."""

    name: str
    # Empty if they are in a file.
    entry_points: Sections
    # Whether the labels of a service, and those of its containers, need traefik.enable.
    hides_services: bool = False
    hides_containers: bool = False

    @classmethod
    def among(cls, services: Iterable[Json]) -> Traefik | None:
        """Read Docker's JSON, because a Traefik that flota cannot run has no spec."""
        specs = [spec for one in services if _is_traefik(spec := one.get("Spec") or {})]
        if with_file := [spec for spec in specs if _has_static_file(_container(spec))]:
            return cls(with_file[0].get("Name", ""), {})
        entry_points: Sections = {}
        for spec in specs:
            for name, option, value in _options(spec):
                options = entry_points.setdefault(name, {})
                options[option] = f"{options[option]},{value}" if option in _RULES & options.keys() else value
        settings = [(key.lower(), value) for spec in specs for key, value in _settings(_container(spec))]
        providers = {key.split(".")[1] for key, _ in settings if key.startswith("providers.")}
        mounts = (mount for spec in specs for mount in _container(spec).get("Mounts") or ())
        may_have_file = any(PurePosixPath(mount.get("Target") or "") == _FOLDER for mount in mounts)
        if providers and not entry_points and not may_have_file:
            # Traefik's default.
            entry_points = {"http": {"address": ":80"}}
        # Before version 3, the provider docker also read the labels of services.
        hiding = {key.split(".")[1] for key, value in settings if _EXPOSING.fullmatch(key) and not is_true(value)}
        hides_services = ("swarm" if "swarm" in providers else "docker") in hiding
        return cls(specs[0].get("Name", ""), entry_points, hides_services, bool(hiding)) if specs else None

    def refusal(self, spec: ServiceSpec, defined: Collection[str]) -> str:
        """Return why the service's routes could lack access rules, or "". This swarm has the entry points `defined`."""
        routers = [route.router for route in spec.routes if route.HasField("router")]
        labels = traefik_labels(spec)
        hides = self.hides_services if labels.items() <= spec.annotations.labels.items() else self.hides_containers
        if routers and hides and "traefik.enable" not in map(str.lower, labels):
            return (
                f"{self.name} does not expose it, but flota would; "
                "first add traefik.enable=false to its labels for Traefik, in Docker and in its Compose file"
            )
        config = shell_words(f"{self.name}-entry-points")
        if routers and not self.entry_points and not defined:
            return (
                f"the entry points of {self.name} may add access rules to its routers, and Docker does not show them; "
                f"first store Traefik's file with entryPoints: {_CREATE} {config} traefik.yml"
            )
        guarded = {name: options for name, options in self.entry_points.items() if _RULES & options.keys()}
        missing = {name: options for name, options in guarded.items() if name not in defined}
        used = sorted(missing.keys() & {name for router in routers for name in router.entry_points or missing})
        if not used:
            return ""
        # Without those that are marked as default, a router that names none would get the rules of all others.
        undefined = ((name, options) for name, options in self.entry_points.items() if name not in defined)
        missing |= {name: options for name, options in undefined if is_true(options.get("asdefault", ""))}
        return (
            f"its routes would lack the middlewares or TLS options of Traefik's entry point {', '.join(used)}; "
            f"first run: echo {shell_words(json.dumps({'entryPoints': missing}))} | {_CREATE} {config} -"
        )


def _container(spec: Json) -> Json:
    return (spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}


def _is_traefik(spec: Json) -> bool:
    given, outline = _container(spec), ServiceSpec()
    outline.task.container.image = given.get("Image") or ""
    for mount in given.get("Mounts") or ():
        outline.task.container.mounts.add(source=mount.get("Source"))
    return reads_labels(outline)


def _has_static_file(container: Json) -> bool:
    """Traefik then ignores its flags and variables."""
    files = (*(container.get("Configs") or ()), *(container.get("Secrets") or ()))
    paths = [PurePosixPath("/", (one.get("File") or {}).get("Name") or "") for one in files]
    paths += [PurePosixPath(mount.get("Target") or "") for mount in container.get("Mounts") or ()]
    variables = dict(line.partition("=")[::2] for line in container.get("Env") or ())
    searched = (_FOLDER, variables.get("XDG_CONFIG_HOME", "/"), container.get("Dir") or "/")
    folders = set(map(PurePosixPath, searched))
    is_named = any(key.lower() == "configfile" for key, _ in _flags(container))
    return is_named or any(
        path.name in _STATIC_FILES and (path.parent in folders or path.parent.name == ".config") for path in paths
    )


def _flags(container: Json) -> Iterator[tuple[str, str]]:
    words = (*(container.get("Command") or ()), *(container.get("Args") or ()), "-")
    for word, following in pairwise(words):
        if word.startswith("-"):
            key, equals, value = word.lstrip("-").partition("=")
            yield key, value if equals else "true" if following.startswith("-") else following


def _settings(container: Json) -> Iterator[tuple[str, str]]:
    """Traefik reads its variables only if it has no flags."""
    if flags := list(_flags(container)):
        yield from flags
        return
    for key, _, value in (line.partition("=") for line in container.get("Env") or () if line.startswith("TRAEFIK_")):
        yield key.removeprefix("TRAEFIK_").lower().replace("_", "."), value


def _options(spec: Json) -> Iterator[tuple[str, str, str]]:
    """Yield the entry point, name and value of each option. An address gets the port that clients use."""
    ports = (spec.get("EndpointSpec") or {}).get("Ports") or ()
    published = {str(one.get("TargetPort")): one["PublishedPort"] for one in ports if one.get("PublishedPort")}
    for key, value in _settings(_container(spec)):
        if found := _OPTION.fullmatch(key):
            option = found[2].lower()
            port = published.get(value.removesuffix("/tcp").rpartition(":")[2]) if option == "address" else None
            yield found[1], option, f":{port}" if port else value
