"""Rejects the container and network options of Docker's API that flota does not support. Pure.

Clients send every field, so empty and default values are accepted. The error names the rejected option.
"""

import ipaddress
from collections.abc import Mapping
from typing import Any

from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.host_options import THROTTLES
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.containers.masked_paths import MASKED, READ_ONLY
from flota.specs.containers.runtimes import DEFAULT_RUNTIMES
from flota.specs.networks.mac_addresses import mac_of
from flota.specs.networks.network_options import (
    BINDING_OPTION,
    FALSE,
    IPVLAN,
    MACVLAN,
    MTU_OPTION,
    SHARED,
    TOGETHER_OPTION,
    TRUE,
)
from flota.specs.syntax.security_options import security_options

_OF_WINDOWS = ("CpuCount", "CpuPercent", "IOMaximumIOps", "IOMaximumBandwidth")
# Name in HostConfig → values that change nothing.
_HOST: Mapping[str, tuple[Any, ...]] = {
    "IpcMode": ("", "private", "shareable", "host", "none"),
    "UTSMode": ("", "host"),
    "UsernsMode": ("", "host"),
    "CgroupnsMode": ("", "private", "host"),
    "Isolation": ("", "default"),
    "CgroupParent": ("",),
    "Cgroup": ("",),
    "StorageOpt": ({},),
    "BlkioWeight": (0,),
    "BlkioWeightDevice": ([],),
    "CpuRealtimePeriod": (0,),
    "CpuRealtimeRuntime": (0,),
    "OomKillDisable": (False,),
    "Runtime": ("", *DEFAULT_RUNTIMES),
    **dict.fromkeys(_OF_WINDOWS, (0,)),
}
# Fields that `docker update` cannot change.
_FIXED: Mapping[str, tuple[Any, ...]] = dict.fromkeys(("DeviceCgroupRules", *THROTTLES), ([],))
# The prefix of the endpoint options that Docker interprets. Docker ignores all others.
_DOCKERS_OPTION = "com.docker.network."
# Options of Docker's bridges → values that change nothing.
_BRIDGE: Mapping[str, tuple[str, ...]] = {
    "com.docker.network.bridge.enable_ip_masquerade": ("true", "1"),
    "com.docker.network.bridge.gateway_mode_ipv4": ("nat",),
    "com.docker.network.bridge.gateway_mode_ipv6": ("nat",),
}
_PATHS = {"MaskedPaths": MASKED, "ReadonlyPaths": READ_ONLY}
_THERMAL = "/thermal_throttle"


def refuse_of_container(given: Fields, host: Fields) -> None:
    """Check POST /containers/create. Raises Unsupported."""
    for option in security_options(host.texts("SecurityOpt")).unknown:
        _refuse(host, "SecurityOpt", option)
    _refuse_others(host, _HOST)
    if not host.text("PidMode").startswith(SHARED):
        _refuse_others(host, {"PidMode": ("", "private", "host")})
    for name, known in _PATHS.items():
        # Accept any non-empty subset of the default paths, because tools copy them from `inspect`, and older releases
        # listed fewer. An empty list means `--security-opt systempaths=unconfined`, which is unsupported.
        paths = host.texts(name)
        if host.has(name) and (not paths or any(path not in known and _THERMAL not in path for path in paths)):
            _refuse(host, name, paths)
    _refuse_mac_address(given)


def refuse_of_endpoint(endpoint: Fields) -> None:
    """Check a container's endpoint on a network. Raises Unsupported."""
    for name, value in endpoint.labels("DriverOpts").items():
        if name.startswith(_DOCKERS_OPTION):
            _refuse(endpoint.part("DriverOpts"), name, value)
    addresses = endpoint.part("IPAMConfig")
    if addresses.texts("LinkLocalIPs"):
        _refuse(addresses, "LinkLocalIPs", addresses.texts("LinkLocalIPs"))
    _refuse_mac_address(endpoint)


def refuse_of_update(given: Fields) -> None:
    """Check POST /containers/{id}/update. Raises Unsupported."""
    _refuse_others(given, {**_HOST, **_FIXED})


def refuse_of_bridge(given: Fields) -> None:
    """Check POST /networks/create with the driver bridge. Raises Unsupported, InvalidArgument."""
    options = given.part("Options")
    for name, value in given.labels("Options").items():
        if name == BINDING_OPTION:
            try:
                ipaddress.IPv4Address(value)
            except ValueError:
                raise InvalidArgument.of(f"network option {name}", value, "an IPv4 address is needed") from None
        elif name == TOGETHER_OPTION:
            if value.lower() not in (*TRUE, *FALSE):
                raise InvalidArgument.of(f"network option {name}", value, "true or false is needed")
        elif name != MTU_OPTION and value not in _BRIDGE.get(name, ()):
            _refuse(options, name, value)


def refuse_of_network(given: Fields) -> None:
    """Check POST /networks/create, for any driver. Raises Unsupported."""
    anywhere = ("", "local", "swarm")
    scopes = {"overlay": ("", "swarm", "global"), MACVLAN: anywhere, IPVLAN: anywhere}
    scope = scopes.get(given.text("Driver"), ("", "local"))
    _refuse_others(given, {"EnableIPv4": (True,), "Scope": scope, "ConfigOnly": (False,)})
    _refuse_others(given.part("ConfigFrom"), {"Network": ("",)})
    _refuse_others(given.part("IPAM"), {"Driver": ("", "default")})


def _refuse_others(given: Fields, usual: Mapping[str, tuple[Any, ...]]) -> None:
    for name, values in usual.items():
        value = given.raw(name)
        if value is not None and value not in values:
            _refuse(given, name, value)


def _refuse_mac_address(given: Fields) -> None:
    """Reject a custom MAC address.

    The address that flota derives from the IP address is accepted, because tools copy it from `inspect`.
    """
    wanted, address = given.text("MacAddress"), given.text("IPAddress") or given.text("GlobalIPv6Address")
    try:
        is_ours = bool(address) and wanted.lower() == mac_of(address)
    except ValueError:
        is_ours = False
    if wanted and not is_ours:
        _refuse(given, "MacAddress", wanted)


def _refuse(given: Fields, name: str, value: Any) -> None:
    raise Unsupported(f"invalid {given.at(name)} {value!r}: that is not supported")
