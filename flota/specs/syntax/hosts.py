"""Parses extra hosts: `db:10.0.0.5`, `db=[fd00::5]`, `node:host-gateway`. Pure."""

from flota.specs.containers.host_lines import HOST_GATEWAY
from flota.specs.errors import BadValue
from flota.specs.rules.names import is_address


def parse_host(text: str) -> str:
    """HOST:ADDRESS or HOST=ADDRESS as a line of /etc/hosts; host-gateway stands for the node's address.

    Raises BadValue.
    """
    name, _, address = text.partition("=" if "=" in text else ":")
    if address.startswith("[") and address.endswith("]"):
        address = address[1:-1]
    address = address.strip()
    if not name.strip() or ":" in name or "\n" in name or not (address == HOST_GATEWAY or is_address(address)):
        raise BadValue(text, "HOST:ADDRESS is needed, such as db:10.0.0.5")
    return f"{address} {name.strip()}"
