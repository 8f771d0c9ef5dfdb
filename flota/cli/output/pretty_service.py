"""A service as text: `service inspect --pretty`."""

from collections.abc import Iterable, Mapping

from flota.cli.output.pretty import Lines
from flota.client.text.formatting import since
from flota.client.text.summaries import mode_words, protocol_word
from flota.specs.docker_api.values import word
from flota.specs.routing.reverse_proxy import title_of
from flota.specs.services.replicas import replicas_of
from flota.specs.services.schedules import schedule_facts
from flota.specs.services.service_tasks import is_asleep
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.settings.row import Setting
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.settings.values import text_of
from flota.specs.syntax.devices import format_device
from flota.specs.syntax.units import format_cpus, format_size
from flota.specs.volumes.backup_syntax import plan_text
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import (
    EndpointSpec,
    Mount,
    PortConfig,
    Resources,
    UpdateStatus,
)

_DONE = (UpdateStatus.STATE_COMPLETED, UpdateStatus.STATE_ROLLBACK_COMPLETED)


def pretty_service(service: Service, networks: Mapping[str, str], updated: int = 0) -> list[str]:
    """Format a service. `networks` maps IDs to names; `updated` is the number of tasks with the current spec."""
    spec, lines = service.spec, Lines()
    lines.field("ID", service.id)
    lines.field("Name", spec.annotations.name)
    lines.mapping("Labels", spec.annotations.labels)
    lines.field("Service Mode", mode_words(service).title())
    mode = spec.WhichOneof("mode")
    if mode in (None, "replicated"):
        lines.field("Replicas", replicas_of(service), 1)
        lines.some("Because", service.scale.reason if spec.autoscale.max_replicas else "", 1)
    elif mode == "replicated_job":
        lines.field("Max Concurrent", spec.replicated_job.max_concurrent, 1)
        lines.field("Total Completions", spec.replicated_job.total_completions, 1)
    for title, text in schedule_facts(service):
        lines.field(title, text)
    _settings(lines, spec)
    if is_asleep(service):
        lines.field("Asleep", since(service.asleep_since))
    lines.some("Waits For", service.waits_for)
    lines.some("Allow From", ", ".join(spec.allow_from))
    for plan in spec.backups:
        lines.field("Backup", plan_text(plan))
    if spec.routes:
        lines.title("Routes")
        for route in spec.routes:
            lines.field(title_of(route), f"port {route.port or 80}", 1)
    for host, problem in sorted(service.certificate_troubles.items()):
        lines.field(f"No Certificate for {host}", problem)
    for image, node in sorted(service.only_copies.items()):
        lines.field("Only Copy", f"{image} on {node}")
    _update_status(lines, service, updated)
    _placement(lines, spec)
    _section(lines, spec, "RestartPolicy")
    if spec.HasField("update"):
        _section(lines, spec, "UpdateConfig")
    if spec.HasField("rollback"):
        _section(lines, spec, "RollbackConfig")
    _container(lines, spec)
    _resources(lines, spec.task)
    if spec.task.HasField("log_driver"):
        _section(lines, spec, "Log Driver")
        lines.mapping("LogOpts", spec.task.log_driver.options, 1)
    lines.some("Networks", " ".join(networks.get(each.target, each.target) for each in spec.task.networks))
    lines.field("Endpoint Mode", word(EndpointSpec.Mode.Name(spec.endpoint.mode), "MODE_"))
    _ports(lines, service)
    if spec.task.container.healthcheck.ListFields():
        _section(lines, spec, "Healthcheck")
    return list(lines)


def _section(lines: Lines, spec: ServiceSpec, title: str) -> None:
    lines.title(title)
    _settings(lines, spec, title, 1)


def _settings(
    lines: Lines,
    spec: ServiceSpec | Mount,
    section: str = "",
    depth: int = 0,
    table: Iterable[Setting] = SERVICE_SETTINGS,
) -> None:
    """Add a line for each setting of the section that has a value."""
    for setting in table:
        parent, _, label = setting.label.rpartition("/")
        if label and parent == section:
            lines.some(label, text_of(setting, spec) or (setting.default if setting.choices else ""), depth)


def _update_status(lines: Lines, service: Service, updated: int) -> None:
    status = service.update_status
    if not status.state:
        return
    lines.title("UpdateStatus")
    lines.field("State", word(UpdateStatus.State.Name(status.state), "STATE_", "_"), 1)
    if status.HasField("started_at"):
        lines.field("Started", since(status.started_at), 1)
    if status.HasField("completed_at"):
        lines.field("Completed", since(status.completed_at), 1)
    lines.some("Message", status.message, 1)
    lines.some("Failure", status.failure, 1)
    if status.state not in _DONE:
        of = f" of {replicas_of(service)}" if service.spec.HasField("replicated") else ""
        lines.field("Progress", f"{updated}{of} tasks are up to date", 1)


def _placement(lines: Lines, spec: ServiceSpec) -> None:
    placement = spec.task.placement
    lines.title("Placement")
    lines.some("Constraints", f"[{' '.join(placement.constraints)}]" if placement.constraints else "", 1)
    preferences = " ".join(f"spread={each.spread.descriptor}" for each in placement.preferences)
    lines.some("Preferences", f"[{preferences}]" if preferences else "", 1)
    _settings(lines, spec, "Placement", 1)


def _container(lines: Lines, spec: ServiceSpec) -> None:
    container = spec.task.container
    lines.title("ContainerSpec")
    lines.field("Image", container.image, 1)
    lines.some("Command", " ".join(container.command), 1)
    lines.some("Args", " ".join(container.args), 1)
    lines.some("Env", " ".join(container.env), 1)
    _settings(lines, spec, "ContainerSpec", 1)
    if container.capability_add or container.capability_drop:
        lines.title("Capabilities")
        lines.some("Add", ", ".join(container.capability_add), 1)
        lines.some("Drop", ", ".join(container.capability_drop), 1)
    lines.mapping("SysCtls", container.sysctls)
    lines.listed("Devices", map(format_device, container.devices))
    lines.listed("Ulimits", (f"{each.name}: {each.soft}:{each.hard}" for each in container.ulimits))
    if container.mounts:
        lines.title("Mounts")
    for mount in container.mounts:
        lines.field("Target", mount.target, 1)
        lines.some("Source", mount.source, 2)
        lines.field("ReadOnly", str(mount.read_only).lower(), 2)
        lines.field("Type", word(Mount.Type.Name(mount.type), "TYPE_"), 2)
        _settings(lines, mount, depth=2, table=MOUNT_SETTINGS)
    for title, files in (
        ("Configs", [(each.file.name, each.config_name) for each in container.configs]),
        ("Secrets", [(each.file.name, each.secret_name) for each in container.secrets]),
    ):
        if files:
            lines.title(title)
        for target, source in files:
            lines.field("Target", target, 1)
            lines.field("Source", source, 2)


def _resources(lines: Lines, task: TaskSpec) -> None:
    def amounts(title: str, resources: Resources, pids: int = 0) -> None:
        if not (resources.nano_cpus or resources.memory_bytes or resources.generic or pids):
            return
        lines.title(title, 1)
        lines.some("CPU", format_cpus(resources.nano_cpus) if resources.nano_cpus else "", 2)
        lines.some("Memory", format_size(resources.memory_bytes) if resources.memory_bytes else "", 2)
        lines.some("PIDs", pids, 2)
        for each in resources.generic:
            lines.field(each.kind, each.name or each.count, 2)

    if not task.HasField("resources"):
        return
    lines.title("Resources")
    amounts("Reservations", task.resources.reservations)
    amounts("Limits", task.resources.limits, task.resources.pids_limit)


def _ports(lines: Lines, service: Service) -> None:
    ports = service.endpoint.ports or service.spec.endpoint.ports
    if ports:
        lines.title("Ports")
    for port in ports:
        lines.text(f" PublishedPort = {port.published_port}")
        lines.text(f"  Protocol = {protocol_word(port)}")
        lines.text(f"  TargetPort = {port.target_port}")
        if port.host_address:
            lines.text(f"  HostIp = {port.host_address}")
        if port.allow:
            lines.text(f"  Allow = {', '.join(port.allow)}")
        if port.interface:
            lines.text(f"  Interface = {port.interface}")
        lines.text(f"  PublishMode = {word(PortConfig.PublishMode.Name(port.publish_mode), 'PUBLISH_MODE_')}")
        if port.proxy_protocol:
            lines.text(
                f"  ProxyProtocol = {word(PortConfig.ProxyProtocol.Name(port.proxy_protocol), 'PROXY_PROTOCOL_')}"
            )
