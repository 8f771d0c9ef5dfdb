"""Translates published ports before Docker's rules do, while the node has Docker.

Blocking: call it on the overlay's kernel thread.
"""

import re
import socket
import time
from collections.abc import Iterable

from flota.overlay.errors import KernelRefused
from flota.overlay.firewall.rules import END_PRECEDING_DOCKER, PRECEDE_DOCKER
from flota.overlay.kernel import libnftables

# Docker creates these before it starts a container. Its bridges also show it if it uses legacy iptables.
_DOCKER_BRIDGE = re.compile(r"docker0|docker_gwbridge|br-[0-9a-f]{12}")
_DOCKER_RULES = re.compile(r"^[ \t]*(chain DOCKER|table \w+ docker)", re.MULTILINE)
# A restart of Docker can remove its bridges and rules. The new rules would take ports until flota has noticed them.
_RESTART_SECONDS = 60.0


class DockerPrecedence:
    """Fills and empties the map `before_docker`. All methods raise KernelRefused. Owned by NodeNamespace."""

    def __init__(self) -> None:
        self._is_preceding = False
        self._has_docker_rules = False
        # The monotonic time since which Docker has had neither a bridge nor rules.
        self._absent_since: float | None = None

    def rules(self) -> str:
        """Return the commands to load in one transaction with the node's rules."""
        self._has_docker_rules = _has_docker_rules()
        # A previous worker may have filled the map.
        if self._is_docker_present(name for _, name in socket.if_nameindex()) or _is_map_filled():
            self._is_preceding, self._absent_since = True, None
        return PRECEDE_DOCKER if self._is_preceding else ""

    def check_rules(self) -> None:
        """Look for Docker's rules after a change of the ruleset."""
        self._has_docker_rules = _has_docker_rules()
        if self._has_docker_rules:
            self._precede()

    def repair(self, interfaces: Iterable[str]) -> None:
        """Follow Docker's arrival at once, and its removal after a delay. Very cheap."""
        if self._is_docker_present(interfaces):
            self._precede()
        elif self._absent_since is None:
            self._absent_since = time.monotonic()
        elif self._is_preceding and time.monotonic() - self._absent_since >= _RESTART_SECONDS:
            libnftables.load(END_PRECEDING_DOCKER)
            self._is_preceding = False

    def _is_docker_present(self, interfaces: Iterable[str]) -> bool:
        return self._has_docker_rules or any(map(_DOCKER_BRIDGE.fullmatch, interfaces))

    def _precede(self) -> None:
        self._absent_since = None
        if not self._is_preceding:
            libnftables.load(PRECEDE_DOCKER)
            self._is_preceding = True


def _has_docker_rules() -> bool:
    return bool(_DOCKER_RULES.search(libnftables.load("list chains")))


def _is_map_filled() -> bool:
    try:
        return "elements" in libnftables.load("list map inet flota before_docker")
    except KernelRefused:
        return False
