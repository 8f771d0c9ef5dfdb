"""Converts a whole stack to messages, for `stack deploy`."""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from flota.specs.constraints import split as split_constraint
from flota.specs.containers.container_settings import health_test_warning
from flota.specs.errors import within
from flota.specs.findings import Finding, Severity
from flota.specs.networks import shared_mode
from flota.specs.networks.network_options import NONE
from flota.specs.networks.network_policy import parse_entry
from flota.specs.rules.container import check_files
from flota.specs.rules.service import check_service
from flota.specs.services.ineffective import drop_ineffective
from flota.specs.services.schedules import asks_for_runs
from flota.specs.services.secret_variables import unexpanded_reference
from flota.specs.services.service_tasks import has_job_mode
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.syntax.log_options import normalize_sizes
from flota.specs.syntax.traefik import is_traefik, left_to, reads_labels, routes_of_labels, web_port
from flota.specs.volumes.writers import STOPS_FIRST, is_made_to_stop_first
from flota.stacks.compose.invalid_values import collecting_invalid, leave_out
from flota.stacks.compose.limits import limited
from flota.stacks.compose.loading import Project, explained
from flota.stacks.compose.tree import Gap, Map, SourceLocation
from flota.stacks.compose.value_warnings import collecting, note
from flota.stacks.errors import ComposeError
from flota.stacks.extension import LABELS, set_extension
from flota.stacks.fields import EXTENSION, fill
from flota.stacks.label_routes import attach_auth_services
from flota.stacks.model import Stack
from flota.stacks.translation.additions import collect_additions
from flota.stacks.translation.builds import ambiguous_images, take_builds
from flota.stacks.translation.containers import Containers, platform_of, set_health_test
from flota.stacks.translation.keys import decide_keys
from flota.stacks.translation.locations import located, locations, place_of
from flota.stacks.translation.names import IMAGE, labels, object_name, scoped
from flota.stacks.translation.objects import config_spec, network_spec, secret_spec
from flota.stacks.translation.ordering import CONDITIONS, Cycle, in_order
from flota.stacks.translation.protections import add_protections
from flota.stacks.translation.scheduling import set_deploy
from flota.stacks.translation.spec_errors import SERVICE, refusing
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Annotations, NetworkAttachmentConfig, RestartPolicy


@limited()
def translate(project: Project, name: str, *, building: bool | Collection[str] = False, preview: bool = False) -> Stack:
    """Convert a finished project to the stack `name`. For the flags, see `take_builds`. Raises ComposeError."""
    try:
        ambiguous = ambiguous_images(project.tree["services"])
        without_image = {key for key, service in project.tree["services"].items() if not service.get("image")}
        project, builds = take_builds(project, name, building=building, preview=preview)
        unbuilt = [key for key, service in project.tree["services"].items() if "build" in service]
        unused = {variable for variable, users in project.unset_in_builds.items() if users.issubset(unbuilt)}
        project = replace(project, unset={key: at for key, at in project.unset.items() if key not in unused})
        with collecting() as notes:
            stack = _translate(project, name)
        stack.warnings = [located(text, project.tree["services"]) for text in (*stack.warnings, *notes)]
        stack.locations = locations(name, project.tree["services"])
        for key, service in project.tree["services"].items():
            if "restart_policy" in service.get("deploy", {}):
                stack.explicit_restarts.append(scoped(name, key))
            if service.get("deploy", {}).get("replicas") is None:
                stack.unnamed_replicas.add(scoped(name, key))
        stack.builds, stack.ambiguous_images = builds, ambiguous
        stack.unbuilt, stack.unbuilt_without_image = unbuilt, without_image.intersection(unbuilt)
        return stack
    except ComposeError as error:
        raise explained(error, project.unset) from None


def _translate(project: Project, name: str) -> Stack:
    tree = project.tree
    stack = Stack(name, warnings=list(project.warnings))
    top = SourceLocation(tree.place, ())
    containers = Containers(name, tree, stack.warnings)
    services = tree["services"]
    location = top.of(tree, "services")
    specs: dict[str, ServiceSpec] = {}
    invalid: dict[str, list[Gap]] = {}
    constraint_keys = {f"service.{key}".lower(): f"service.{scoped(name, key)}" for key in services}
    for key, service in services.items():
        with collecting_invalid() as invalid[key]:
            spec = _service(name, key, service, location.of(services, key), tree, containers)
        specs[spec.annotations.name] = spec
        _scope_constraints(spec, constraint_keys)
        _scope_senders(spec, name, service, services)
    _let_awaited_services_end(name, services, specs, location)
    _add_labelled_routes(services, specs, stack)
    stack.services = _in_order(name, services, specs, location)
    for key, service in services.items():
        _check(specs[scoped(name, key)], service, location.of(services, key))
        if is_made_to_stop_first(specs[scoped(name, key)]):
            stack.warnings.append(Finding(f"it {STOPS_FIRST}", Severity.NOTE, service=key, key="deploy.update_config"))
        if shared_mode.is_shared(mode := service.get("network_mode", "")):
            text = f"{shared_mode.consequence(mode)}; a new service with it is refused"
            stack.warnings.append(Finding(text, service=key, key="network_mode"))
        if why := health_test_warning(specs[scoped(name, key)].task.container.healthcheck.test):
            stack.warnings.append(Finding(why, service=key, key="healthcheck.test"))
        if why := unexpanded_reference(specs[scoped(name, key)]):
            # In a deploy, the leader warns of this.
            stack.warnings.append(Finding(why, Severity.HINT, service=key))
    _add_objects(stack, project, top)
    decide_keys(stack, tree, specs, invalid)
    add_protections(stack, project)
    collect_additions(stack, services, location)
    return stack


def _service(
    name: str, key: str, service: Map, location: SourceLocation, tree: Map, containers: Containers
) -> ServiceSpec:
    full = scoped(name, key)
    deploy = service.get("deploy", {})
    spec = ServiceSpec(annotations=Annotations(name=full, labels=labels(name, deploy.get("labels"))))
    spec.annotations.labels[IMAGE] = service["image"]
    spec.task.container.CopyFrom(containers.container(key, service, location))
    set_deploy(spec, service, location)
    fill(SERVICE_SETTINGS, spec, service)
    set_health_test(spec.task.container, service.get("healthcheck", {}))
    set_extension(spec, service, location)
    if "platform" in service:
        spec.task.placement.platforms.append(platform_of(service["platform"]))
    if options := service.get("logging", {}).get("options"):
        spec.task.log_driver.options.update(options)
        normalize_sizes(spec.task.log_driver.options)
    if not spec.task.log_driver.ByteSize():
        spec.task.ClearField("log_driver")
    if (mode := service.get("network_mode", "")) == NONE:
        spec.task.networks.add(target=NONE, aliases=[key])
        del spec.endpoint.ports[:]
    else:
        spec.task.networks.extend(_attachments(name, key, service, location, tree))
    if shared_mode.is_shared(mode):
        spec.annotations.labels[shared_mode.LABEL] = mode
    _set_dependencies(spec, name, service)
    for dropped in drop_ineffective(spec):
        here = SourceLocation(place_of(tree["services"], key, dropped.key), (*location.path, dropped.key))
        if dropped.is_overridden:
            note(here, dropped.warning)
        else:
            leave_out(here, dropped.what, f"{dropped.what}: {dropped.reason}")
    return spec


def _check(spec: ServiceSpec, service: Map, location: SourceLocation) -> None:
    """Validate the spec while it is in the file's order, so that errors point to the right lines. Then sort it."""
    with refusing(service, location, SERVICE):
        check_service(spec)
        with within("task", "container"):
            check_files(spec.task.container)
    container = spec.task.container
    container.env.sort(key=lambda text: text.partition("=")[0])
    container.capability_add.sort()
    container.capability_drop.sort()
    container.ulimits.sort(key=lambda ulimit: ulimit.name)
    container.secrets.sort(key=lambda reference: (reference.secret_name, reference.file.name))
    container.configs.sort(key=lambda reference: (reference.config_name, reference.file.name))
    spec.task.networks.sort(key=lambda attachment: attachment.target)
    spec.depends_on.sort(key=lambda dependency: dependency.service)
    spec.endpoint.ports.sort(key=lambda port: (port.published_port, port.target_port, port.protocol, port.publish_mode))


def _attachments(
    name: str, key: str, service: Map, location: SourceLocation, tree: Map
) -> list[NetworkAttachmentConfig]:
    """Return a service's network attachments, each with the service's own name as an alias."""
    made = []
    attachments: Map = service["networks"]
    for network, attachment in attachments.items():
        entry: Map = tree["networks"][network]
        target = object_name(name, network, entry, location.of(service, "networks").of(attachments, network))
        aliases = dict.fromkeys([*attachment.get("aliases", ()), key])
        addresses = [attachment["ipv4_address"]] if "ipv4_address" in attachment else []
        made.append(
            NetworkAttachmentConfig(
                target=target,
                aliases=aliases,
                addresses=addresses,
                driver_options=attachment.get("driver_opts", {}),
            )
        )
    return made


def _add_labelled_routes(services: Map, specs: dict[str, ServiceSpec], stack: Stack) -> None:
    """Convert services' Traefik labels to routes, unless `routes` is given, even if empty."""
    name, warnings, has_reader = stack.name, stack.warnings, any(map(reads_labels, specs.values()))
    proxy = next((key for key in services if web_port(specs[scoped(name, key)])), "")
    has_traefik = bool(proxy) and is_traefik(specs[scoped(name, proxy)])
    for key, service in services.items():
        if LABELS in service.get(EXTENSION, {}).get("routes", [LABELS]):
            spec = specs[scoped(name, key)]
            exposed = (int(port) for port in map(str, service.get("expose", ())) if re.fullmatch("[0-9]{1,4}", port))
            found = routes_of_labels(spec, exposed)
            if (proxy and found.routes) or (has_traefik and found.warnings):
                severity = Severity.HINT if has_traefik else Severity.WARNING
                warnings.append(Finding(left_to(proxy), severity, service=key))
                continue
            spec.routes.extend(found.routes)
            if found.routes and has_reader and "routes" not in service.get(EXTENSION, {}):
                stack.behind_traefik.append(spec.annotations.name)
            warnings += [Finding(warning, service=key, key="deploy.labels") for warning in found.warnings]
    attach_auth_services(specs.values())


def _set_dependencies(spec: ServiceSpec, name: str, service: Map) -> None:
    for other, entry in service.get("depends_on", {}).items():
        spec.depends_on.add(service=scoped(name, other), condition=CONDITIONS[entry["condition"]])


def _scope_constraints(spec: ServiceSpec, keys: Mapping[str, str]) -> None:
    """Rewrite constraints such as service.KEY==same-node to the service's name in the swarm: service.STACK_key."""
    constraints = spec.task.placement.constraints
    for index, text in enumerate(constraints):
        key, operator, value = split_constraint(text)
        constraints[index] = f"{keys.get(key.lower(), key)}{operator}{value}"


def _scope_senders(spec: ServiceSpec, name: str, service: Map, services: Map) -> None:
    """Prefix the file's services in `allow_from` with the stack name. An empty list allows only the service itself."""
    for index, text in enumerate(spec.allow_from):
        sender, colon, ports = text.partition(":")
        entry = f"{scoped(name, sender)}{colon}{ports}"
        # An invalid entry stays as it was written, for the error message.
        if sender in services and parse_entry(entry) is not None:
            spec.allow_from[index] = entry
    if service.get(EXTENSION, {}).get("allow_from") == []:
        spec.allow_from.append(spec.annotations.name)


def _in_order(name: str, services: Map, specs: dict[str, ServiceSpec], location: SourceLocation) -> list[ServiceSpec]:
    """Sort the services, without each dependency that closes a cycle. Docker Swarm ignores them all."""
    wanted = {full: sorted(each.service for each in spec.depends_on) for full, spec in specs.items()}
    while True:
        try:
            return [specs[full] for full in in_order(specs, wanted)]
        except Cycle as cycle:
            last, first = cycle.names[-2:]
            wanted[last].remove(first)
            dependencies = specs[last].depends_on
            dependencies.remove(next(dependency for dependency in dependencies if dependency.service == first))
            here = _dependency_location(
                services, last.removeprefix(f"{name}_"), first.removeprefix(f"{name}_"), location
            )
            note(here, f"it is ignored, because {cycle}")


def _dependency_location(services: Map, service: str, other: str, location: SourceLocation) -> SourceLocation:
    waiting: Map = services[service]
    return location.of(services, service).of(waiting, "depends_on").of(waiting["depends_on"], other)


def _let_awaited_services_end(
    name: str, services: Map, specs: dict[str, ServiceSpec], location: SourceLocation
) -> None:
    """Let the targets of `service_completed_successfully` dependencies exit without a restart, as in Compose.

    Raises ComposeError if a target is a scheduled job, or is explicitly set to always restart.
    """
    for key, service in services.items():
        for other, entry in service.get("depends_on", {}).items():
            if entry["condition"] != "service_completed_successfully":
                continue
            spec, here = specs[scoped(name, other)], _dependency_location(services, key, other, location)
            if asks_for_runs(spec):
                here.fail(f"{key} would wait until the first run of {other}: a deploy does not start a scheduled job")
            if has_job_mode(spec) or spec.task.restart.condition != RestartPolicy.CONDITION_ANY:
                continue
            policy = services[other].get("deploy", {}).get("restart_policy", {})
            if "condition" in policy:
                here.fail(
                    f"{key} would wait for ever: {other} is restarted whenever it ends; give it "
                    'restart: "no", or deploy.restart_policy.condition: on-failure or none'
                )
            spec.task.restart.condition = RestartPolicy.CONDITION_ON_FAILURE if policy else RestartPolicy.CONDITION_NONE


def _used(services: Iterable[Map], key: str) -> set[str]:
    return {name for service in services for name in service.get(key, ())}


def _add_objects(stack: Stack, project: Project, top: SourceLocation) -> None:
    """Add the networks that services use, and all secrets and configs."""
    tree = project.tree
    used = _used((one for one in tree["services"].values() if one.get("network_mode") != NONE), "networks")
    for section in ("networks", "secrets", "configs"):
        entries = tree.get(section, Map(tree.place))
        location = top.of(tree, section)
        for key, entry in sorted(entries.items()):
            here = location.of(entries, key)
            if section == "networks" and key not in used:
                continue
            if entry.get("external"):
                stack.external.append((section.removesuffix("s"), object_name(stack.name, key, entry, here)))
            elif section == "networks":
                stack.networks.append(network_spec(stack.name, key, entry, here))
            elif section == "secrets":
                stack.secrets.append(secret_spec(stack.name, key, entry, here, project.environment))
            else:
                stack.configs.append(config_spec(stack.name, key, entry, here, project.environment))
