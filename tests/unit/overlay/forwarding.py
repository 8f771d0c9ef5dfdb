"""Forwarding rules as the overlay wants them."""

from flota.overlay.vxlan.forwarding import Forwarding, ForwardingTable, Viewpoint


def wanted(peers, *here, **more) -> Forwarding:
    table = ForwardingTable(Viewpoint(*here, **more))
    for peer in peers:
        table.change(None, peer)
    return table.wanted()
