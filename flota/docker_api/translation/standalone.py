"""Converts the body of POST /containers/create (`docker run`) to a PlainContainer. Pure.

The image's settings are filled in, as Docker does. An unsupported field is ignored if its value has no effect, and
rejected otherwise.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from flota.docker_api.translation import unsupported
from flota.docker_api.translation.container_inspected import environment
from flota.docker_api.translation.containers import health_config
from flota.docker_api.translation.fields import INT32, Fields
from flota.docker_api.translation.host_config import asked_after_update, asked_to_remember
from flota.docker_api.translation.host_options import THROTTLES, host_options
from flota.docker_api.translation.standalone_mounts import Lent, mounts
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.containers.container_settings import command_words, entrypoint_words
from flota.specs.containers.host_lines import DOMAIN
from flota.specs.containers.links import parse_link
from flota.specs.docker_api.docker_json import read_host_config
from flota.specs.errors import BadValue, SpecError
from flota.specs.limits import ALL_OF_NODE
from flota.specs.logs import log_drivers
from flota.specs.logs.log_patterns import pattern_refusal
from flota.specs.networks.network_options import BRIDGE, SHARED
from flota.specs.rules.container import check_signal
from flota.specs.syntax.devices import GPU
from flota.specs.syntax.hosts import parse_host
from flota.specs.syntax.security_options import security_options
from flota.v1.containers_pb2 import PlainContainer, UpdateContainerRequest
from flota.v1.specs_pb2 import ContainerSpec, ServiceSpec, TaskSpec
from flota.v1.types_pb2 import (
    Driver,
    GenericResource,
    Mount,
    NetworkAttachmentConfig,
    PortConfig,
    RestartPolicy,
)

_SECOND = 1_000_000_000
_CPU_PERIOD = 100_000
_LINKED_NAME = re.compile(r"[\w.-]+")
# Accepted device drivers. All of them select GPUs through Container Device Interface (CDI) files.
_DEVICE_DRIVERS = ("", "nvidia", "amd", "cdi")
# The range of CPU shares that the kernel accepts.
_SHARES = range(1 << 18 | 1)


def plain_container(
    name: str, given: Fields, image: Mapping[str, Any], binding: str = "", lent: Lent = frozendict()
) -> PlainContainer:
    """Convert a create request. Raises InvalidArgument, Unsupported.

    `image` is the image's `config` section. `binding` is the default host address for published ports. `lent` holds the
    mounts of the containers in `VolumesFrom`.
    """
    host = given.part("HostConfig")
    unsupported.refuse_of_container(given, host)
    if host.text("UTSMode") == "host" and given.text("Hostname"):
        raise InvalidArgument("conflicting options: hostname and the UTS mode")
    if host.text("NetworkMode").startswith(SHARED):
        _check_shared_network(given, host)
    command, args = _program(given, image)
    if not command and not args:
        raise InvalidArgument("no command specified")
    # Remember a cleared entrypoint, for `docker inspect`.
    bare = [*command, *args] if given.has("Entrypoint") and not _entrypoint(given) else None
    made = PlainContainer(auto_remove=host.flag("AutoRemove"), asked=asked_to_remember(given, host, bare))
    task = made.task
    task.service_annotations.name = name.removeprefix("/")
    task.spec.CopyFrom(_task_spec(given, host, image, lent))
    if (options := host_options(host, has_terminal=given.flag("Tty"))).ByteSize():
        made.options.CopyFrom(options)
    if options.pid_namespace_of:
        task.spec.container.pid = ""
    if options.no_shared_memory:
        task.spec.container.ipc = ""
    driver = host.text("VolumeDriver")
    if driver not in ("", "local") and any(each.type == Mount.TYPE_VOLUME for each in task.spec.container.mounts):
        raise Unsupported(f"invalid {host.at('VolumeDriver')} {driver!r}: the only volume driver is local")
    task.assigned_generic.extend(_device_requests(host))
    task.log_driver.CopyFrom(_log_driver(host.part("LogConfig")))
    made.unless_stopped = host.part("RestartPolicy").text("Name") == "unless-stopped"
    if made.auto_remove and task.spec.restart.condition != RestartPolicy.CONDITION_NONE:
        raise InvalidArgument("can't create 'AutoRemove' container with restart policy")
    task.endpoint.ports.extend(_ports(given, host, image, binding))
    for network, endpoint in _endpoints(given, host):
        if priority := gateway_priority(endpoint):
            made.gateway_priorities[network] = priority
    return made


def _check_shared_network(given: Fields, host: Fields) -> None:
    """Reject network options of a container that joins another one's network namespace. Raises InvalidArgument."""
    others = {
        "hostname and the network mode": given.text("Hostname"),
        "container type network can't be used with links": host.texts("Links"),
        "dns and the network mode": host.texts("Dns"),
        "custom host-to-IP mapping and the network mode": host.texts("ExtraHosts"),
        "port publishing and the container type network mode": host.mapping("PortBindings")
        or host.flag("PublishAllPorts"),
        "port exposing and the container type network mode": given.part("ExposedPorts").names(),
    }
    for what, value in others.items():
        if value:
            raise InvalidArgument(f"conflicting options: {what}")


def update_of(plain: PlainContainer, given: Fields, *, clears_throttles: bool = False) -> UpdateContainerRequest:
    """Convert the body of POST /containers/{id}/update. Fields that are 0 or absent keep their values.

    With `clears_throttles`, an empty list removes the I/O limits of its kind, as in Docker since API 1.55.
    Raises InvalidArgument, Unsupported.
    """
    unsupported.refuse_of_update(given)
    request = UpdateContainerRequest(id=plain.task.id)
    resources = request.resources
    resources.CopyFrom(plain.task.spec.resources)
    resources.limits.memory_bytes = given.number("Memory") or resources.limits.memory_bytes
    cleared = [name for name in THROTTLES if clears_throttles and given.raw(name) == []]
    request.cleared_throttles.extend(THROTTLES[name] for name in cleared)
    of_cpu = {name: given.number(name) for name in ("CpuPeriod", "CpuQuota") if given.number(name)}
    if of_cpu or cleared:
        request.asked, host = asked_after_update(plain, of_cpu | {name: [] for name in cleared})
        if of_cpu and host.number("CpuQuota"):
            resources.limits.nano_cpus = _quota(host)
    resources.limits.nano_cpus = given.number("NanoCpus") or resources.limits.nano_cpus
    resources.reservations.memory_bytes = given.number("MemoryReservation") or resources.reservations.memory_bytes
    resources.memory_swap_bytes = given.number("MemorySwap") or resources.memory_swap_bytes
    resources.cpu_shares = given.number("CpuShares", _SHARES) or resources.cpu_shares
    resources.cpuset_cpus = given.text("CpusetCpus") or resources.cpuset_cpus
    resources.cpuset_mems = given.text("CpusetMems") or resources.cpuset_mems
    if given.number("PidsLimit"):
        resources.pids_limit = max(0, given.number("PidsLimit"))
    policy = given.part("RestartPolicy")
    if policy.text("Name"):
        request.restart.CopyFrom(_restart(policy))
        request.unless_stopped = policy.text("Name") == "unless-stopped"
    return request


def _task_spec(given: Fields, host: Fields, image: Mapping[str, Any], lent: Lent) -> TaskSpec:
    service = ServiceSpec(task=TaskSpec(container=_container_spec(given, host, image, lent)))
    read_host_config(host, service)
    spec = service.task
    spec.restart.CopyFrom(_restart(host.part("RestartPolicy")))
    spec.networks.extend(attachment(network, endpoint) for network, endpoint in _endpoints(given, host))
    limits = spec.resources.limits
    limits.memory_bytes = host.number("Memory")
    limits.nano_cpus = host.number("NanoCpus") or _quota(host)
    spec.resources.reservations.memory_bytes = host.number("MemoryReservation")
    spec.resources.pids_limit = max(0, host.number("PidsLimit"))
    spec.resources.memory_swap_bytes = host.number("MemorySwap")
    spec.resources.cpu_shares = host.number("CpuShares", _SHARES)
    spec.resources.cpuset_cpus, spec.resources.cpuset_mems = host.text("CpusetCpus"), host.text("CpusetMems")
    if host.has("MemorySwappiness") and host.number("MemorySwappiness", range(-1, 101)) != -1:
        spec.resources.memory_swappiness = host.number("MemorySwappiness")
    return spec


def _device_requests(host: Fields) -> Iterator[GenericResource]:
    """Devices of `docker run --gpus` (chosen by the node) and `--device VENDOR/CLASS=NAME` (found by name)."""
    for request in host.parts("DeviceRequests"):
        count, names = request.number("Count", INT32), request.texts("DeviceIDs")
        kinds = {word for words in request.items("Capabilities") if isinstance(words, list) for word in map(str, words)}
        if request.text("Driver") not in _DEVICE_DRIVERS or (request.text("Driver") != "cdi" and GPU not in kinds):
            raise Unsupported(
                f"invalid {host.at('DeviceRequests')}: could not select device driver "
                f"{request.text('Driver')!r} with capabilities {sorted(kinds)}: GPUs and devices of CDI are supported"
            )
        if names:
            yield from (GenericResource(kind=GPU, name=name) for name in names)
        else:
            yield GenericResource(kind=GPU, count=count if count > 0 else ALL_OF_NODE)


def _quota(host: Fields) -> int:
    quota, period = host.number("CpuQuota"), host.number("CpuPeriod") or _CPU_PERIOD
    return quota * _SECOND // period if quota > 0 else 0


def _container_spec(given: Fields, host: Fields, image: Mapping[str, Any], lent: Lent) -> ContainerSpec:
    command, args = _program(given, image)
    spec = ContainerSpec(
        image=given.text("Image"),
        labels=(image.get("Labels") or {}) | given.labels("Labels"),
        command=command,
        args=args,
        hostname=given.text("Hostname"),
        env=environment(image.get("Env") or (), given.texts("Env")),
        dir=given.text("WorkingDir") or image.get("WorkingDir") or "",
        user=given.text("User") or image.get("User") or "",
        tty=given.flag("Tty"),
        open_stdin=given.flag("OpenStdin"),
        mounts=list(mounts(given, host, image, lent)),
        stop_signal=given.text("StopSignal") or image.get("StopSignal") or "",
        hosts=[_host_line(text) for text in host.texts("ExtraHosts")],
        sysctls={DOMAIN: given.text("Domainname")} if given.text("Domainname") else {},
        capability_add=host.texts("CapAdd"),
        capability_drop=host.texts("CapDrop"),
    )
    if spec.dir and not spec.dir.startswith("/"):
        raise InvalidArgument(f"the working directory '{spec.dir}' is invalid, it needs to be an absolute path")
    try:
        check_signal(spec.stop_signal)
    except SpecError as error:
        raise InvalidArgument(str(error)) from None
    security_options(host.texts("SecurityOpt")).apply(spec)
    if given.has("StopTimeout"):
        spec.stop_grace_period.seconds = given.number("StopTimeout")
    if given.has("Healthcheck"):
        spec.healthcheck.CopyFrom(health_config(given.part("Healthcheck")))
        if given.texts("Shell") and spec.healthcheck.test[:1] == ["CMD-SHELL"]:
            spec.healthcheck.test[:1] = ["CMD", *given.texts("Shell")]
    return spec


def _program(given: Fields, image: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Entrypoint and command.

    The image's command is used only if the request has neither a command nor an entrypoint ([""] counts as one).
    """
    command = _words(given, "Cmd")
    if _words(given, "Entrypoint") and (entrypoint := _entrypoint(given)):
        return entrypoint, command
    if not _words(given, "Entrypoint"):
        command = command or command_words(image.get("Cmd"))
    theirs = entrypoint_words(image.get("Entrypoint"))
    if not given.has("Entrypoint"):
        return theirs, command
    # Store the command's first word as the entrypoint, so that the image's entrypoint is not used.
    return (command[:1], command[1:]) if theirs else ([], command)


def _entrypoint(given: Fields) -> list[str]:
    """The entrypoint in the request; [""] clears the image's, as `--entrypoint ""` does."""
    return entrypoint_words(_words(given, "Entrypoint"))


def _words(given: Fields, name: str) -> list[str]:
    """Read a field that is either a list of strings or a single string."""
    return [given.text(name)] if isinstance(given.raw(name), str) else given.texts(name)


def _host_line(text: str) -> str:
    """NAME:ADDRESS or NAME=ADDRESS as a line of /etc/hosts."""
    try:
        return parse_host(text)
    except BadValue as error:
        raise InvalidArgument(error.of("HostConfig.ExtraHosts")) from None


def _restart(given: Fields) -> RestartPolicy:
    conditions = {
        "": RestartPolicy.CONDITION_NONE,
        "no": RestartPolicy.CONDITION_NONE,
        "always": RestartPolicy.CONDITION_ANY,
        "unless-stopped": RestartPolicy.CONDITION_ANY,
        "on-failure": RestartPolicy.CONDITION_ON_FAILURE,
    }
    name = given.text("Name")
    if name not in conditions:
        raise InvalidArgument(
            f"invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or "
            "'unless-stopped'"
        )
    if given.number("MaximumRetryCount") and name != "on-failure":
        raise InvalidArgument("invalid restart policy: maximum retry count can only be used with 'on-failure'")
    if given.number("MaximumRetryCount", INT32) < 0:
        raise InvalidArgument("invalid restart policy: maximum retry count cannot be negative")
    return RestartPolicy(condition=conditions[name], max_attempts=given.number("MaximumRetryCount"))


def _log_driver(given: Fields) -> Driver:
    if (name := given.text("Type")) and name not in (*log_drivers.NAMES, "k8s-file"):
        # Clients match on this text.
        raise InvalidArgument(f"logger: no log driver named {name!r} is registered")
    driver = Driver(name=name, options=given.labels("Config"))
    if why := pattern_refusal(driver):
        raise InvalidArgument(why)
    return driver


def network_mode(given: Fields) -> str:
    """The name of the first network."""
    mode = given.part("HostConfig").text("NetworkMode")
    return BRIDGE if mode in ("", "default") else mode


def _endpoints(given: Fields, host: Fields) -> Iterator[tuple[str, Fields]]:
    """Yield (network, endpoint settings) for each requested network, starting with the one in NetworkMode."""
    mode = host.text("NetworkMode")
    if given.flag("NetworkDisabled"):
        mode = "none"
    if mode.startswith(SHARED):
        yield mode, Fields({})
        return
    first = BRIDGE if mode in ("", "default") else mode
    endpoints = given.part("NetworkingConfig").mapping("EndpointsConfig")
    names = [name for name in endpoints.names() if name != "default"]
    for name in [first, *(name for name in names if name != first)]:
        yield name, endpoints.part(name) if name in names else endpoints.part("default")


def links(given: Fields) -> list[str]:
    """The Links of a HostConfig or an endpoint. Raises InvalidArgument."""
    for text in given.texts("Links"):
        if not all(map(_LINKED_NAME.fullmatch, parse_link(text))):
            raise InvalidArgument.of(given.at("Links"), text, "CONTAINER or CONTAINER:ALIAS is needed")
    return given.texts("Links")


def gateway_priority(endpoint: Fields) -> int:
    """An endpoint's priority for the default route."""
    return endpoint.number("GwPriority", INT32)


def attachment(network: str, endpoint: Fields) -> NetworkAttachmentConfig:
    """One endpoint of a container. Raises InvalidArgument, Unsupported."""
    unsupported.refuse_of_endpoint(endpoint)
    wanted = NetworkAttachmentConfig(
        target=network,
        aliases=endpoint.texts("Aliases"),
        driver_options=endpoint.labels("DriverOpts"),
        links=links(endpoint),
    )
    ipam = endpoint.part("IPAMConfig")
    for version in (4, 6):
        address = ipam.text(f"IPv{version}Address")
        if not address:
            continue
        try:
            parsed = ipaddress.ip_address(address)
        except ValueError:
            parsed = None
        if parsed is None or parsed.version != version:
            raise InvalidArgument(f"Invalid IPv{version} address: {address}")
        wanted.addresses.append(str(parsed))
    return wanted


def _ports(given: Fields, host: Fields, image: Mapping[str, Any], at: str) -> Iterable[PortConfig]:
    bindings = host.part("PortBindings")
    for port in bindings.names():
        # As in Docker, a port without a binding is published on any free host port.
        for binding in bindings.parts(port) or [Fields({})]:
            yield _port(port, binding.text("HostPort"), _host_address(port, binding.text("HostIp") or at))
    if host.flag("PublishAllPorts"):
        exposed = dict.fromkeys([*(image.get("ExposedPorts") or ()), *given.part("ExposedPorts").names()])
        for port in exposed:
            if port not in bindings.names():
                yield _port(port, "", _host_address(port, at))


def _host_address(port: str, text: str) -> str:
    """The node's address on which a port is published; empty for all."""
    if text in ("", "0.0.0.0", "::"):
        return ""
    try:
        return str(ipaddress.ip_address(text.removeprefix("[").removesuffix("]")))
    except ValueError:
        pass
    raise InvalidArgument(f"invalid host address {text!r} of port {port}: an address of this node is needed, or none")


def _port(port: str, published: str, host_address: str = "") -> PortConfig:
    number, _, protocol = port.partition("/")
    kind = f"PROTOCOL_{(protocol or 'tcp').upper()}"
    if kind not in PortConfig.Protocol.keys() or not number.isdigit():  # noqa: SIM118 - no mapping
        raise InvalidArgument.of("HostConfig.PortBindings", port, "NUMBER/tcp, /udp or /sctp is needed")
    first, dash, last = published.partition("-")
    if any(end and not (end.isdecimal() and int(end) < 65536) for end in (first, last)):
        raise InvalidArgument.of("HostConfig.PortBindings", published, "a port from 0 to 65535 is needed")
    if dash and not (first and last and 0 < int(first) <= int(last)):
        raise InvalidArgument.of("HostConfig.PortBindings", published, "a range is FIRST-LAST, the smaller port first")
    return PortConfig(
        protocol=PortConfig.Protocol.Value(kind),
        target_port=int(number),
        published_port=int(first or 0),
        last_published_port=int(last) if dash and last != first else 0,
        publish_mode=PortConfig.PUBLISH_MODE_HOST,
        host_address=host_address,
    )
