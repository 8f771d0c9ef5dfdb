"""Parses the addresses in -H and FLOTA_HOST: a socket, or one or more managers over TLS or SSH."""

import re

from flota.client.connection.target_selection import DEFAULT_HOST as DEFAULT_HOST
from flota.client.errors import InvalidInput

TCP, SSH = "tcp://", "ssh://"
MANAGER_PORT = 2377
# The first line of `flota dial-stdio` is this prefix, followed by the machine's swarm ID, if any. Earlier output, from
# a login script, is skipped.
GREETING = b"flota-dial-stdio-1 "
# Appended to the swarm ID by a manager that has no leader.
WITHOUT_LEADER = b" no-leader"
# `flota dial-stdio` writes the heartbeat BEAT to standard error after BEAT_SECONDS without output.
BEAT, BEAT_SECONDS = b"\0", 1.0
# A user or host must not begin with "-", which ssh would read as an option.
_MACHINE = r"(?:(\w[\w.@+\\-]*)@)?(\w[\w.-]*|\[[0-9a-fA-F:.]+(?:%[\w.-]+)?\])(?::([0-9]{1,5}))?"


def address_of(host: str) -> str:
    """Normalize an address to unix:///path, tcp://HOST:PORT[,…] or ssh://[USER@]HOST[:PORT][,…].

    Raises InvalidInput for other addresses.
    """
    if host.startswith(TCP):
        parts = (parts_of(one) for one in machines_of(host))
        return TCP + ",".join(f"{name}:{port or MANAGER_PORT}" for _, name, port in parts)
    if host.startswith(SSH):
        return SSH + ",".join(machines_of(host))
    return f"unix://{socket_path(host)}"


def machines_of(host: str) -> list[str]:
    """The machines of a tcp:// or ssh:// address, without the scheme. Raises InvalidInput."""
    scheme = TCP if host.startswith(TCP) else SSH
    machines = [one.removeprefix(scheme).removesuffix("/") for one in host.split(",")]
    for machine in machines:
        if "://" in machine:
            raise InvalidInput(f"invalid host {host!r}: all managers are reached the same way, {TCP} or {SSH}")
        if parts_of(machine)[0] and scheme == TCP:
            raise InvalidInput(f"invalid host {host!r}: with {TCP} the certificate names the user")
    return machines


def parts_of(machine: str) -> tuple[str, str, int]:
    """User, host and port of [USER@]HOST[:PORT]; empty and 0 for those not given. Raises InvalidInput."""
    found = re.fullmatch(_MACHINE, machine)
    if found is None or not 0 < int(found[3] or 1) < 65536:
        raise InvalidInput(f"invalid host {machine!r}: [USER@]HOST[:PORT] is needed, an IPv6 address in brackets")
    return found[1] or "", found[2], int(found[3] or 0)


def socket_path(host: str) -> str:
    """The path within unix:///path. Raises InvalidInput for other addresses."""
    if host.startswith("/"):
        return host
    if host.startswith("unix://") and host.removeprefix("unix://").startswith("/"):
        return host.removeprefix("unix://")
    raise InvalidInput(
        f"invalid host {host!r}: unix:///path of a daemon's socket, tcp://manager or ssh://manager is needed "
        "(-H, FLOTA_HOST)"
    )


def split_address(text: str) -> tuple[str, str | None]:
    """Host and port of HOST, HOST:PORT, [IPV6], [IPV6]:PORT or IPV6."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest[1:] if rest.startswith(":") else None
    if text.count(":") > 1:
        return text, None
    host, colon, port = text.partition(":")
    return host, port if colon else None
