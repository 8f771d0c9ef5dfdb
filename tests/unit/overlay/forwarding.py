"""A helper that computes the desired forwarding entries for a list of peers."""

from flota.overlay.desired.forwarding import Forwarding, ForwardingTable, Viewpoint


def wanted(peers, *here, **more) -> Forwarding:
    table = ForwardingTable(Viewpoint(*here, **more))
    for peer in peers:
        table.change(None, peer)
    return table.wanted()
