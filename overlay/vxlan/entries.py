"""Applies the entries of forwarding.py to the kernel: one network's FDB, neighbour table and return routes.

Blocking: call it on the overlay's kernel thread.
"""

import socket
from functools import partial
from pathlib import Path

from flota.overlay.desired.forwarding import Forwarding, ForwardingChange, difference
from flota.overlay.desired.marks import assign, hop_of
from flota.overlay.firewall import rules as firewall
from flota.overlay.kernel import libnftables, namespaces, netlink
from flota.overlay.kernel.links import default_route, family, mark_rule, mark_rule_removal, table_removal
from flota.overlay.kernel.netlink import Message, RouteSocket
from flota.overlay.kernel.refused_changes import run_all

_PERMANENT, _STATIC = 0x80, 0x42  # NUD_PERMANENT; NUD_NOARP | NUD_REACHABLE
_SELF, _MASTER = 0x02, 0x04  # NTF_SELF: VXLAN's own table; NTF_MASTER: the bridge's


class Entries:
    """One network's kernel entries. Owned by a Segment, which sets the device indexes and the IP versions."""

    def __init__(self, path: Path, home: int, routes: RouteSocket) -> None:
        self.bridge = 0
        self.vxlan = 0
        self.own_mac = ""
        self.versions: tuple[int, ...] = (4,)
        self._path = path
        self._home = home
        self._routes = routes
        self._programmed = Forwarding()
        # The desired entries. None while only the entries of a previous worker exist.
        self._wanted: Forwarding | None = None
        # The last state that `program` applied.
        self._done: Forwarding | None = None
        self._subnets: tuple[str, ...] = ()
        # The entry nodes' marks and neighbour entries, and the inputs that they were computed from.
        self._marks: dict[int, str] = {}
        self._hops: dict[str, str] = {}
        self._marked: tuple[object, ...] = ()

    @property
    def endpoints(self) -> set[str]:
        """The VTEP addresses that VXLAN packets are sent to."""
        return set(self._programmed.endpoints.values())

    def find(self) -> None:
        """Adopt the entries that the kernel currently has."""
        self._programmed = self._read()
        self._done = None
        if not self._marked:
            self._marks = {mark: mac for mark, mac in self._programmed.marks.items() if mac}

    def avoid(self, subnets: tuple[str, ...]) -> None:
        """Keep next hops out of the network's IPv4 `subnets`, starting with the next `program` call."""
        if subnets != self._subnets:
            self._subnets, self._done = subnets, None

    def repair(self) -> None:
        """Restore what other programs removed. Raises KernelRefused."""
        if self._wanted is None:
            return
        self.find()
        self.program(self._wanted)
        self._routes.send(message for mark in self._marks for message in self._way_back(mark))

    def program(self, wanted: Forwarding) -> None:
        """Make the kernel's entries match `wanted`. A refused entry does not keep the others from being applied."""
        if wanted is self._done:
            return
        self._done = None
        self._wanted = wanted
        target = self._with_marks(wanted)
        change = difference(self._programmed, target)
        if not change:
            self._done = wanted
            return
        send = partial(self._routes.send, self._messages(change))
        try:
            run_all([send, self.mark] if change.put_marks or change.drop_marks else [send])
        except BaseException:
            self._programmed = self._read()
            # An entry node needs a route, a routing rule and a mark, but `_read` sees only the rule. Without its MAC,
            # it is set again or removed by the next call.
            self._programmed.marks |= dict.fromkeys(change.put_marks, "")
            raise
        self._programmed = target
        self._done = wanted

    def _with_marks(self, wanted: Forwarding) -> Forwarding:
        if (inputs := (wanted.entries, self._subnets, self.versions)) != self._marked:
            self._marks = assign(wanted.entries, self._marks, self._subnets)
            self._hops = {hop_of(mark, one): mac for mark, mac in self._marks.items() for one in self.versions}
            self._marked = inputs
        return Forwarding(wanted.endpoints, wanted.neighbours | self._hops, marks=self._marks)

    def mark(self) -> None:
        """Load the rules that mark connections with the node through which they entered."""
        with namespaces.entered(self._path, self._home):
            libnftables.load(firewall.entries({mac: mark for mark, mac in self._marks.items()}))

    def _messages(self, change: ForwardingChange) -> list[Message]:
        messages = []
        for mac, vtep in change.drop_endpoints:
            messages += [self._forget_endpoint(mac, vtep, _MASTER), self._forget_endpoint(mac, vtep, _SELF)]
            if mac == self.own_mac:
                # The dropped node had this node's MAC. Restore the bridge's own entry, or the bridge receives nothing.
                what = f"forwarding entry {mac} of the bridge"
                messages.append(netlink.put_neighbour(what, socket.AF_BRIDGE, self.bridge, _PERMANENT, mac, "", _SELF))
        messages += [self._forget_neighbour(address) for address in change.drop_neighbours]
        for mark in change.drop_marks:
            for version in self.versions:
                messages += [table_removal(mark, version), mark_rule_removal(mark, version)]
        messages += [
            netlink.put_neighbour(
                f"forwarding entry {mac} → {vtep}", socket.AF_BRIDGE, self.vxlan, _STATIC, mac, vtep, _SELF | _MASTER
            )
            for mac, vtep in change.put_endpoints
        ]
        messages += [
            netlink.put_neighbour(
                f"neighbour entry {address} → {mac}", family(address), self.bridge, _PERMANENT, mac, address
            )
            for address, mac in change.put_neighbours
        ]
        for mark in change.put_marks:
            messages += self._way_back(mark)
        return messages

    def _way_back(self, mark: int) -> list[Message]:
        """Return the route and rule messages that send replies back to the entry node with this mark."""
        messages = []
        for version in self.versions:
            route = default_route(self.bridge, hop_of(mark, version), table=mark, onlink=True)
            messages += [route, mark_rule(mark, version)]
        return messages

    def _forget_endpoint(self, mac: str, vtep: str, table: int) -> Message:
        end = vtep if table == _SELF else ""
        return netlink.drop_neighbour(
            f"removal of forwarding entry {mac}", socket.AF_BRIDGE, self.vxlan, _STATIC, mac, end, table
        )

    def _forget_neighbour(self, address: str) -> Message:
        return netlink.drop_neighbour(
            f"removal of neighbour entry {address}", family(address), self.bridge, address=address
        )

    def _read(self) -> Forwarding:
        """The entries the kernel has now."""
        found = Forwarding()
        for entry in self._routes.neighbours(socket.AF_BRIDGE):
            vtep = entry.attributes.get("NDA_DST")
            if entry.fields["ifindex"] == self.vxlan and vtep is not None:
                found.endpoints[entry.attributes["NDA_LLADDR"]] = vtep
        for version in (socket.AF_INET, socket.AF_INET6):
            for entry in self._routes.neighbours(version):
                if entry.fields["ifindex"] == self.bridge and entry.fields["state"] == _PERMANENT:
                    found.neighbours[entry.attributes["NDA_DST"]] = entry.attributes["NDA_LLADDR"]
        found.marks = {mark: found.neighbours.get(hop_of(mark), "") for mark in self._routes.marks()}
        return found
