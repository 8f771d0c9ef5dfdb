"""The steps that run after all files are merged: select the enabled services, read env files, check references.

The result is self-contained, without env files, profiles or `extends`. Keys with an equivalent under `deploy:` (scale,
mem_limit, cpus, restart, …) are moved there.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from flota.specs.errors import did_you_mean
from flota.specs.findings import Severity
from flota.specs.messages.diagnostics import setting
from flota.specs.networks.network_options import ENCRYPTED_OPTION
from flota.specs.services.hooks import HOOKS
from flota.stacks.compose.dotenv import count_lines, layered, read_raw, read_variables
from flota.stacks.compose.files import is_to_be_read, read_text
from flota.stacks.compose.limits import LINES, TEXT, spend
from flota.stacks.compose.swarm_values import note_interpreted
from flota.stacks.compose.tree import Items, Map, Place, SourceLocation
from flota.stacks.compose.value_warnings import finding_at
from flota.stacks.fields import GENERATE

# A service's key, and its equivalent under deploy:.
_UNDER_DEPLOY = {
    "scale": ("replicas",),
    "cpus": ("resources", "limits", "cpus"),
    "mem_limit": ("resources", "limits", "memory"),
    "pids_limit": ("resources", "limits", "pids"),
    "mem_reservation": ("resources", "reservations", "memory"),
}
_CONTENT = ("file", "environment", "content", "driver")
# Each hint compares a name with those of all services.
_MAX_HINTS = 10
# Variable overrides by env file path. An env file with overrides need not exist.
type Additions = Mapping[str, Mapping[str, str]]


def finish(
    tree: Map,
    environment: Mapping[str, str],
    profiles: Sequence[str],
    unset: dict[str, Place] | None = None,
    additions: Additions | None = None,
) -> list[str]:
    """Finish a merged tree, in place. Undefined variables in env files are added to `unset`.

    Returns a warning for each ignored item. Raises ComposeError.
    """
    top = SourceLocation(tree.place, ())
    services = tree.get("services")
    if not isinstance(services, Map) or not services:
        top.fail("there are no services: a file needs services: with at least one service")
    written = set(services)
    disabled = _select(services, profiles)
    warnings: list[str] = []
    if not services:
        top.fail(
            f"no service is enabled: all have profiles ({', '.join(sorted(disabled))}); "
            + setting("choose some with --profile", "remove the profiles of those that should run")
        )
    location = top.of(tree, "services")
    for name, service in services.items():
        _finish_service(
            service, location.of(services, name), environment, unset if unset is not None else {}, additions or {}
        )
        for here, missing in _drop_missing_dependencies(
            service, services, written, disabled, location.of(services, name)
        ):
            hint = did_you_mean(missing, services) if len(warnings) < _MAX_HINTS else ""
            warnings.append(
                finding_at(here, f"there is no service {missing!r} in this file, so nothing waits for it{hint}")
            )
    _check_references(tree, top)
    for section in ("networks", "volumes", "secrets", "configs"):
        for name, entry in tree.get(section, {}).items():
            warnings += _check_object(section, entry, top.of(tree, section).of(tree[section], name))
    return warnings


def name_built_images(tree: Map, stack: str) -> None:
    """Give each service with `build` and without `image` the image name that Compose gives it."""
    for name, service in tree["services"].items():
        if "build" in service and not service.get("image"):
            service.put("image", f"{stack}-{name}".lower(), service.place_of("build"))


def _select(services: Map, profiles: Sequence[str]) -> set[str]:
    """Remove the services that no active profile enables, and return those services' profiles."""
    would: set[str] = set()
    for name in list(services):
        own = services[name].get("profiles", [])
        # As in Compose, the profile with the empty name is active if no profile is selected.
        if own and "*" not in profiles and set(own).isdisjoint(profiles or [""]):
            services.drop(name)
            would |= set(own)
        else:
            services[name].drop("profiles")
    return would


# --- a service ----------------------------------------------------------------------------------------------------


def _finish_service(
    service: Map,
    location: SourceLocation,
    environment: Mapping[str, str],
    unset: dict[str, Place],
    additions: Additions,
) -> None:
    if not service.get("image") and "build" not in service:
        if "provider" in service:
            location.of(service, "provider").fail("providers are not supported; name an image:")
        location.fail("image: is missing")
    for key in ("volumes_from", "volume_driver"):
        if key in service:
            location.of(service, key).fail("it is not supported; name the volumes under volumes:")
    _read_env_files(service, location, environment, unset, additions)
    for hook in (hook for kind in HOOKS for hook in service.get(kind, ())):
        _read_env_files(hook, location, environment, unset, additions)
    _fold(service, location)
    health = service.get("healthcheck", {})
    if health.get("disable"):
        for key in [key for key in health if key != "disable"]:
            health.drop(key)
    if not service.get("networks"):
        networks = Map(location.place)
        networks.put("default", Map(location.place))
        service.put("networks", networks)


def _read_env_files(
    service: Map,
    location: SourceLocation,
    environment: Mapping[str, str],
    unset: dict[str, Place],
    additions: Additions,
) -> None:
    """Merge env files into `environment` and label files into `labels`, and resolve names without a value.

    Inline values take precedence. A file may refer to the service's own variables, and to earlier files. A variable
    that gets no value stays None, and removes the image's.
    """
    for key, section in (("env_file", "environment"), ("label_file", "labels")):
        files = service.get(key, Items(location.place))
        own: Map | None = service.get(section)
        if not files and own is None:
            service.drop(key)
            continue
        made = Map(service.place_of(key) if own is None else own.place)
        declared = {name: value for name, value in (own or {}).items() if value is not None}
        for index, file in enumerate(files):
            here = location.of(service, key).of(files, index)
            added = additions.get(file["path"], {}) if key == "env_file" else {}
            is_read = (file["required"] and not added) or is_to_be_read(file["path"])
            read = _variables_of(file, here, layered(environment, declared), made, unset) if is_read else {}
            spend(LINES, len(added), here.place)
            spend(TEXT, sum(len(name) + len(value) for name, value in added.items()), here.place)
            for name, value in {**read, **added}.items():
                made.put(name, value, files.place_of(index))
        if own is not None:
            for name, value in own.items():
                made.put(name, value, own.place_of(name))
        for name in list(made):
            value = made[name]
            if value is None:
                value = environment.get(name)
                spend(TEXT, len(value or ""), made.place_of(name))
            made[name] = "" if value is None and section == "labels" else value
        service.put(section, made, made.place)
        service.drop(key)


def _variables_of(
    file: Map, location: SourceLocation, environment: Mapping[str, str], before: Map, unset: dict[str, Place]
) -> dict[str, str | None]:
    path = file["path"]
    text = read_text(path, location)
    if file.get("format") == "raw":
        count_lines(text, path)
        return read_raw(text, path)
    values = read_variables(text, path, environment, before, unset)
    if "env_file" in location.path:
        note_interpreted(text, path, values)
    return values


def _fold(service: Map, location: SourceLocation) -> None:
    """Move equivalent keys to deploy:."""
    for key, path in _UNDER_DEPLOY.items():
        if key not in service:
            continue
        here = location.of(service, key)
        value = service.drop(key)
        declared = _value_at(service.get("deploy", {}), path)
        if declared is not None and declared != value:
            here.fail(f"it says {value} and deploy.{'.'.join(path)} says {declared}: leave one of them out")
        _set_at(service, ("deploy", *path), value, here)
    _fold_restart(service, location)


def _fold_restart(service: Map, location: SourceLocation) -> None:
    if "restart" not in service:
        return
    here = location.of(service, "restart")
    kind, _, most = service.drop("restart").partition(":")
    if "restart_policy" in service.get("deploy", {}):
        return  # The Compose Specification says that `restart` applies only without a restart_policy.
    condition = {"no": "none", "on-failure": "on-failure"}.get(kind, "any")
    _set_at(service, ("deploy", "restart_policy", "condition"), condition, here)
    if most:
        _set_at(service, ("deploy", "restart_policy", "max_attempts"), int(most), here)


def _value_at(tree: object, path: Iterable[str]) -> object:
    for key in path:
        if not isinstance(tree, Map) or key not in tree:
            return None
        tree = tree[key]
    return tree


def _set_at(tree: Map, path: Sequence[str], value: object, location: SourceLocation) -> None:
    for key in path[:-1]:
        if not isinstance(tree.get(key), Map):
            tree.put(key, Map(location.place), location.place)
        tree = tree[key]
    tree.put(path[-1], value, location.place)


# --- references ---------------------------------------------------------------------------------------------------


def _drop_missing_dependencies(
    service: Map, services: Map, written: set[str], disabled: set[str], location: SourceLocation
) -> Iterator[tuple[SourceLocation, str]]:
    """Drop and yield the unknown services of `depends_on`. As in Docker, they may be in another stack."""
    wanted: Map = service.get("depends_on", Map(location.place))
    for name in list(wanted):
        if name in services:
            continue
        if not wanted[name]["required"]:
            wanted.drop(name)
            continue
        here = location.of(service, "depends_on").of(wanted, name)
        if name in written:
            here.fail(
                f"no profile enables {name!r}: "
                + setting("choose one with --profile", "remove its profiles")
                + f" ({', '.join(sorted(disabled))})"
            )
        yield here, name
        wanted.drop(name)
    if not wanted:
        service.drop("depends_on")


def _check_references(tree: Map, top: SourceLocation) -> None:
    services, location = tree["services"], top.of(tree, "services")
    for name, service in services.items():
        here = location.of(services, name)
        for network in service["networks"]:
            if network == "default" and network not in tree.get("networks", {}):
                if "networks" not in tree:
                    tree.put("networks", Map(tree.place))
                tree["networks"].put("default", Map(tree.place))
            _check_defined(tree, "networks", network, here.of(service, "networks").of(service["networks"], network))
        for section in ("secrets", "configs"):
            for index, entry in enumerate(service.get(section, ())):
                _check_defined(tree, section, entry["source"], here.of(service, section).of(service[section], index))
        for index, mount in enumerate(service.get("volumes", ())):
            if mount["type"] == "volume" and mount.get("source"):
                entry_location = here.of(service, "volumes").of(service["volumes"], index)
                _check_defined(tree, "volumes", mount["source"], entry_location)


def _check_defined(tree: Map, section: str, name: str, location: SourceLocation) -> None:
    known = tree.get(section, {})
    if name not in known:
        hint = did_you_mean(name, known) or f"; define it: {section}: {{{name}: …}} at the top of the file"
        location.fail(f"{section.removesuffix('s')} {name!r} is not defined{hint}")


def _check_object(section: str, entry: Map, location: SourceLocation) -> Iterator[str]:
    """Check a network, volume, secret or config. Like Docker's tools, ignore an external object's extra keys.

    Yields a warning for each ignored key.
    """
    if entry.get("external"):
        kept = [key for key in entry if key.startswith("x-") and key != GENERATE]
        if section == "networks" and (entry.get("internal") or ENCRYPTED_OPTION in entry.get("driver_opts", {})):
            # A deploy checks that the network has these protections.
            kept += ["internal", "driver_opts"]
        for key in [key for key in entry if key not in ("external", "name", *kept)]:
            here = location.of(entry, key)
            yield finding_at(
                here, f"it is ignored: an external {section.removesuffix('s')} is made elsewhere", Severity.HINT
            )
            entry.drop(key)
        return
    if section not in ("secrets", "configs"):
        return
    sources = [key for key in _CONTENT if key in entry]
    if not sources and not (section == "secrets" and GENERATE in entry):
        hint = f" (or {GENERATE}: true)" if section == "secrets" else ""
        location.fail(
            f"where does its content come from? file:, environment:, content: or external: true is needed{hint}"
        )
    if len(sources) > 1:
        location.of(entry, sources[1]).fail(f"{sources[0]}: and {sources[1]}: cannot both give the content")
    if sources == ["driver"]:
        location.of(entry, "driver").fail("drivers for secrets are not supported; use file:, environment: or content:")
