"""Compares each of Docker's containers with the service that replaces it, by the table in fields.py. Pure.

The service is rendered as flota's Docker API would show its container, so both sides have the same fields.
"""

import copy
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from flota.admin.take_over.containers import NO_RESTART, Container
from flota.admin.take_over.facts import Facts, containers_of, key_of
from flota.admin.take_over.fields import COMPARED, ENDPOINT, PUBLISHED, Field, Form
from flota.docker_api.translation.container import Local
from flota.docker_api.translation.container_inspected import inspected
from flota.docker_api.translation.host_config import port_map
from flota.specs.containers.container_settings import nano_cpus_of
from flota.specs.containers.host_lines import DOMAIN
from flota.specs.defaults import with_defaults
from flota.specs.messages.command_lines import shell_words
from flota.specs.services.replicas import max_replicas
from flota.stacks.additions import apply_additions
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, RestartPolicy

type Json = dict[str, Any]
# The fields that a take-over itself changes when it stops a container.
CHANGED_BY_STOP = ("HostConfig.RestartPolicy", "NetworkSettings.Networks")
_POLICY = ("HostConfig.RestartPolicy",)
_RESTART = {RestartPolicy.CONDITION_NONE: "no", RestartPolicy.CONDITION_ON_FAILURE: "on-failure"}
_SHORT_ID = 12


def difference_warnings(facts: Facts, skipped: Collection[str] = ()) -> Iterator[str]:
    """Yield a warning for each field in which a container differs from its service, except for the `skipped` paths."""
    fields = {path: field for path, field in COMPARED.items() if path not in skipped}
    for spec, container in _replaced(facts):
        for text in _differences(_running(container), planned(spec, container, facts), fields):
            yield f"service {key_of(spec, facts.stack)}: {text}"


def unhealthy_refusals(facts: Facts) -> Iterator[str]:
    """Yield a refusal for each container that fails a health check which its service would have too."""
    for spec, container in _replaced(facts):
        if not container.is_unhealthy or (spec.HasField("replicated") and not max_replicas(spec)):
            continue
        new = planned(spec, container, facts)
        paths = ("Config.Healthcheck.Test", "Config.Healthcheck.Timeout")
        if all(
            COMPARED[path].form(_at(container.inspected, path)) == COMPARED[path].form(_at(new, path)) for path in paths
        ):
            yield (
                f"container {container.name} is unhealthy in Docker, so the deploy would fail. Repair the program or "
                f"its check (docker inspect -f '{{{{json .State.Health}}}}' {shell_words(container.name)} "
                "shows why it fails); "
                f"or give service {key_of(spec, facts.stack)} healthcheck: {{disable: true}} in the files"
            )


def service_differences(spec: ServiceSpec, container: Container, image_config: Mapping[str, Any]) -> Iterator[str]:
    """Yield each way in which a container differs from a deployed service, including its published ports."""
    old = _running(container)
    new = _shown(spec, container, image_config)
    # Files without a policy mean no restart to Compose, and a restart to flota. The take-over has said so.
    skipped = () if spec.task.restart.condition or old["HostConfig"]["RestartPolicy"]["Name"] != NO_RESTART else _POLICY
    yield from _differences(old, new, {path: field for path, field in COMPARED.items() if path not in skipped})
    yield from _differences(old, new, PUBLISHED)


def _differences(old: Json, new: Json, fields: Mapping[str, Field]) -> Iterator[str]:
    for path, field in fields.items():
        for place, old_value, new_value in _values(path, old, new):
            if text := _describe(field, place, field.form(old_value), field.form(new_value)):
                yield text


def _replaced(facts: Facts) -> Iterator[tuple[ServiceSpec, Container]]:
    stack = copy.copy(facts.stack)
    apply_additions(stack, {})
    for spec in stack.services:
        for container in containers_of(spec, facts):
            if container.inspected:
                yield spec, container


def _running(container: Container) -> Json:
    """Return the container's description without the values that Docker has derived from others."""
    shown = copy.deepcopy(dict(container.inspected))
    host = shown["HostConfig"]
    short_id = container.id[:_SHORT_ID]
    inherits_name = host["NetworkMode"].startswith("container:") or "host" in (host["NetworkMode"], host["UTSMode"])
    if inherits_name or shown["Config"]["Hostname"] == short_id:
        shown["Config"]["Hostname"] = ""
    # Docker adds these aliases by itself. names.py warns where a container's generated name is in use.
    own_names = (short_id, container.name, shown["Config"]["Hostname"])
    for endpoint in (shown["NetworkSettings"].get("Networks") or {}).values():
        endpoint["Aliases"] = [name for name in endpoint.get("Aliases") or () if name not in own_names]
    mounted = [mount["Destination"] for mount in shown.get("Mounts") or () if mount["Type"] == "tmpfs"]
    host["Tmpfs"] = [*(host.get("Tmpfs") or ()), *mounted]
    _drop_default_swap(host)
    return shown


def planned(given: ServiceSpec, container: Container, facts: Facts) -> Json:
    """Return the service's container as `docker inspect` would show it."""
    # An image that Docker lacks is named as a difference. Its own defaults are unknown.
    image = facts.images.get(given.annotations.name)
    config = facts.image_configs.get(image.id if image else "") or facts.image_configs.get(container.image_id, {})
    return _shown(given, container, config)


def _shown(given: ServiceSpec, container: Container, config: Mapping[str, Any]) -> Json:
    spec = with_defaults(given)
    settings = spec.task.container
    task = Task(service_id=spec.annotations.name, spec=spec.task, log_driver=spec.task.log_driver)
    shown = inspected(Local(task), {}, dict(config), {})
    shown["Config"] |= {"Hostname": settings.hostname, "StopTimeout": settings.stop_grace_period.ToSeconds()}
    shown["HostConfig"] |= {
        "RestartPolicy": {
            "Name": _RESTART.get(spec.task.restart.condition, "always"),
            "MaximumRetryCount": spec.task.restart.max_attempts,
        },
        "PortBindings": port_map(spec.endpoint.ports),
        "DeviceRequests": list(spec.task.resources.reservations.generic),
        "Tmpfs": [mount.target for mount in settings.mounts if mount.type == Mount.TYPE_TMPFS],
    }
    _drop_default_swap(shown["HostConfig"])
    _respell(shown, container.inspected)
    shown["NetworkSettings"]["Networks"] = _endpoints(spec, container)
    # Only a change of `:ro` counts here. Compose also mounts secrets and configs read-only.
    old_mounts = {mount["Destination"]: mount for mount in container.inspected.get("Mounts") or ()}
    new_mounts = {mount["Destination"].rstrip("/"): mount for mount in shown["Mounts"]}
    shown["Mounts"] = [new_mounts.get(target, mount) for target, mount in old_mounts.items()]
    return shown


def _respell(shown: Json, old: Mapping[str, Any]) -> None:
    """Write a CPU quota and a domain name as the container has them, if the service has their equivalents."""
    host, period = shown["HostConfig"], old["HostConfig"].get("CpuPeriod") or 0
    if (quota := old["HostConfig"].get("CpuQuota") or 0) > 0 and nano_cpus_of(quota, period) == host["NanoCpus"]:
        host |= {"NanoCpus": 0, "CpuQuota": quota, "CpuPeriod": period}
    if (domain := old["Config"].get("Domainname")) and (host.get("Sysctls") or {}).get(DOMAIN) == domain:
        shown["Config"]["Domainname"] = host["Sysctls"].pop(DOMAIN)


def _endpoints(spec: ServiceSpec, container: Container) -> Json:
    running = _running(container)["NetworkSettings"].get("Networks") or {}
    endpoints = {}
    for attachment in spec.task.networks:
        former_aliases = running.get(attachment.target, {}).get("Aliases", ())
        endpoints[attachment.target] = {
            # A stack adds aliases of its own, so only the lost ones count.
            "Aliases": [alias for alias in attachment.aliases if alias in former_aliases],
            "IPAMConfig": {"IPv4Address": next(iter(attachment.addresses), "").partition("/")[0]},
            "DriverOpts": dict(attachment.driver_options),
        }
    return endpoints


def _drop_default_swap(host: Json) -> None:
    if not host["Memory"] or host["MemorySwap"] == 2 * host["Memory"]:
        host["MemorySwap"] = 0


def _at(shown: Any, path: str) -> Any:
    for name in path.split("."):
        shown = (shown or {}).get(name)
    return shown


def _values(path: str, old: Json, new: Json) -> Iterator[tuple[str, Any, Any]]:
    """Yield a field's place, and its value on each side. A field of an endpoint has a place for each common network."""
    if not path.startswith(ENDPOINT):
        yield "", _at(old, path), _at(new, path)
        return
    name = path.removeprefix(f"{ENDPOINT}.")
    new_endpoints = new["NetworkSettings"]["Networks"]
    for network, endpoint in (old["NetworkSettings"].get("Networks") or {}).items():
        if network in new_endpoints:
            yield f" on network {network}", endpoint.get(name), new_endpoints[network].get(name)


def _describe(field: Field, place: str, old: Form, new: Form) -> str:
    """Return the difference in words, or "" if there is none."""
    subject = f"the {field.title}{place}"
    if old == new:
        return ""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        groups = {
            "only in Docker": old.keys() - new.keys(),
            "only in flota": new.keys() - old.keys(),
            "with another value": {name for name in old.keys() & new.keys() if old[name] != new[name]},
        }
        parts = (f"{', '.join(sorted(names))} ({where})" for where, names in groups.items() if names)
        return f"{subject} differ: {'; '.join(parts)}"
    if not field.is_confidential:
        return f"{subject} is {old or 'unset'} in Docker, but {new or 'unset'} in flota"
    return f"{subject} differs from Docker's" if old and new else f"only {'Docker' if old else 'flota'} has {subject}"
