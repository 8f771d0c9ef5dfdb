"""The value of `--wait-for-ports`: `auto`, `none`, or ports such as `80,53/udp`."""

from collections.abc import Collection

from flota.specs.errors import BadValue
from flota.specs.syntax.ports import port_number

AUTO, NONE = "auto", "none"
MAX_PORTS = 100
_FORM = "auto, none, or ports such as 80,9000 or 53/udp are needed"


def parse_wait_for_ports(text: str) -> str:
    """Return the value as a spec stores it: "" for auto, and ports in order. Raises BadValue."""
    ports = declared_ports(text)
    return "" if ports is None else ports_text(ports)


def declared_ports(text: str) -> set[int] | None:
    """Return the listed ports, numbered as in listening_ports.py, or None for auto. Raises BadValue."""
    word = text.strip().lower()
    if word in ("", AUTO):
        return None
    if word == NONE:
        return set()
    entries = word.replace(",", " ").split()
    if not entries:
        raise BadValue(text, _FORM)
    if len(entries) > MAX_PORTS:
        raise BadValue(text, f"at most {MAX_PORTS} ports are allowed")
    return {_port(entry, text) for entry in entries}


def ports_text(ports: Collection[int]) -> str:
    """Return the value that declares these ports."""
    # Imported here, because `--help` loads this module, and needs no messages of the store.
    from flota.specs.networks.listening_ports import port_name

    return ",".join(map(port_name, sorted(ports))) or NONE


def _port(entry: str, text: str) -> int:
    from flota.specs.networks.listening_ports import UDP

    number, slash, protocol = entry.partition("/")
    if not number.isdigit() or len(number) > 9 or (slash and protocol not in ("tcp", "udp")):
        raise BadValue(text, _FORM)
    return port_number(number, text) + (UDP if protocol == "udp" else 0)
