"""Networks, secrets and configs of a stack, as messages. External ones are only referred to."""

from collections.abc import Iterable, Mapping

from flota.specs.networks.network_options import MTU_OPTION
from flota.specs.rules.files import DEFAULT_GENERATED, check_file_head, check_file_spec
from flota.specs.rules.network import check_network
from flota.specs.services.ineffective import clean_overlay
from flota.specs.syntax.text_files import warning_of_mark
from flota.stacks.compose.files import read_bytes
from flota.stacks.compose.limits import CONTENT, spend
from flota.stacks.compose.loading import Project
from flota.stacks.compose.tree import Map, SourceLocation
from flota.stacks.compose.value_warnings import note
from flota.stacks.fields import GENERATE
from flota.stacks.translation.names import labels, object_name
from flota.stacks.translation.spec_errors import FILE, NETWORK, refusing
from flota.stacks.versions import GENERATED
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec
from flota.v1.types_pb2 import Annotations, IpamConfig

SOURCES = ("file", "environment", "content")
# Options of a bridge with their default values. An overlay network behaves in the same way.
_BRIDGE_DEFAULTS = {
    "com.docker.network.bridge.default_bridge": "false",
    "com.docker.network.bridge.enable_icc": "true",
    "com.docker.network.bridge.enable_ip_masquerade": "true",
    "com.docker.network.bridge.host_binding_ipv4": "0.0.0.0",
}


def network_spec(stack: str, name: str, entry: Map, location: SourceLocation) -> NetworkSpec:
    """A network to create. Raises ComposeError."""
    spec = NetworkSpec(
        annotations=Annotations(
            name=object_name(stack, name, entry, location), labels=labels(stack, entry.get("labels"))
        ),
        ipv6_enabled=entry.get("enable_ipv6", False),
        internal=entry.get("internal", False),
        attachable=entry.get("attachable", False),
    )
    spec.driver.name = entry.get("driver") or "overlay"
    spec.driver.options.update(entry.get("driver_opts", {}))
    if spec.driver.name == "bridge":
        _replace_bridge(spec, entry, location)
    ipam = entry.get("ipam", {})
    if ipam.get("driver", "") not in ("", "default"):
        location.of(entry, "ipam").of(ipam, "driver").fail(f"the driver {ipam['driver']!r} is not known; default is")
    for config in ipam.get("config", ()):
        spec.ipam.append(
            IpamConfig(
                subnet=config.get("subnet", ""),
                range=config.get("ip_range", ""),
                gateway=config.get("gateway", ""),
                reserved=config.get("aux_addresses", {}),
            )
        )
    if spec.driver.name == "overlay":
        for finding in clean_overlay(spec):
            note(location.of(entry, finding.key), finding)
    with refusing(entry, location, NETWORK):
        check_network(spec)
    return spec


def _replace_bridge(spec: NetworkSpec, entry: Map, location: SourceLocation) -> None:
    """Replace the bridge driver of a single-host file with overlay. Fails if an option needs a bridge."""
    for option, value in list(spec.driver.options.items()):
        if _BRIDGE_DEFAULTS.get(option) == value.lower():
            del spec.driver.options[option]
        elif option != MTU_OPTION:
            location.of(entry, "driver_opts").of(entry["driver_opts"], option).fail(
                "this option needs a bridge on one machine: leave it out to get an overlay network"
            )
    spec.driver.name = "overlay"


def secret_spec(
    stack: str, name: str, entry: Map, location: SourceLocation, environment: Mapping[str, str]
) -> SecretSpec:
    """A secret to create, with its data. Raises ComposeError."""
    spec = SecretSpec(
        annotations=Annotations(
            name=object_name(stack, name, entry, location), labels=labels(stack, entry.get("labels"))
        ),
        template_driver=entry.get("template_driver", ""),
    )
    if GENERATE in entry:
        spec.generate_length = entry[GENERATE].get("length", DEFAULT_GENERATED)
        spec.annotations.labels[GENERATED] = "true"
    else:
        spec.data = data_of(entry, location, environment)
    _check("secret", spec, entry, location)
    return spec


def use_sources(stack: str, secrets: Iterable[SecretSpec], project: Project) -> None:
    """Give each generated secret its source's content, if it has one. Raises ComposeError.

    A take-over needs this, because the data that it copies knows the password that Docker Compose has read.
    """
    tree, specs = project.tree, {spec.annotations.name: spec for spec in secrets}
    for key, entry in tree.get("secrets", {}).items():
        if GENERATE in entry and any(source in entry for source in SOURCES):
            location = SourceLocation(tree.place, ()).of(tree, "secrets").of(tree["secrets"], key)
            spec = specs[object_name(stack, key, entry, location)]
            spec.ClearField("generate_length")
            spec.data = data_of(entry, location, project.environment)
            _check("secret", spec, entry, location)


def config_spec(
    stack: str, name: str, entry: Map, location: SourceLocation, environment: Mapping[str, str]
) -> ConfigSpec:
    """A config to create, with its data. Raises ComposeError."""
    spec = ConfigSpec(
        annotations=Annotations(
            name=object_name(stack, name, entry, location), labels=labels(stack, entry.get("labels"))
        ),
        data=data_of(entry, location, environment),
        template_driver=entry.get("template_driver", ""),
    )
    _check("config", spec, entry, location)
    return spec


def _check(word: str, spec: SecretSpec | ConfigSpec, entry: Map, location: SourceLocation) -> None:
    spend(CONTENT, len(spec.data), location.place)
    with refusing(entry, location, FILE):
        check_file_head(word, spec)
    source = next(key for key in (*SOURCES, GENERATE) if key in entry)
    with refusing(entry, location.of(entry, source), FILE):
        check_file_spec(word, spec)


def data_of(entry: Map, location: SourceLocation, environment: Mapping[str, str]) -> bytes:
    """The content of a secret or config from the files. Raises ComposeError."""
    if "file" in entry:
        data = read_bytes(entry["file"], location.of(entry, "file"))
        if warning := warning_of_mark(data):
            note(location.of(entry, "file"), warning)
        return data
    if "environment" not in entry:
        return bytes(entry["content"].encode())
    variable = entry["environment"]
    if variable not in environment:
        location.of(entry, "environment").fail(f"the variable {variable} is not set")
    return environment[variable].encode()
