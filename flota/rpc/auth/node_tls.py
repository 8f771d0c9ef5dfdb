"""Mutual TLS 1.3 between two nodes, for connections that do not use gRPC."""

import socket
import ssl
from pathlib import Path

from flota.rpc.auth.identity import MANAGER_OU, WORKER_OU, shown_in


class WrongPeer(Exception):
    """The other side has a certificate of the swarm, but is not the expected node."""


def secured(plain: socket.socket, identity: Path, peer_id: str, *, accepts: bool) -> ssl.SSLSocket:
    """Make the handshake with the node `peer_id`, within the socket's timeout. Blocks. Raises WrongPeer, OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The peer is identified by the node ID in its certificate's subject, which both sides check.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(identity / "root.pem")
    context.load_cert_chain(identity / "cert.pem", identity / "key.pem")
    connection = context.wrap_socket(plain, server_side=accepts)
    shown = shown_in(connection)
    if shown.name != peer_id or shown.unit not in (MANAGER_OU, WORKER_OU):
        connection.close()
        raise WrongPeer(f"the other side is {shown.name or 'unknown'}, not node {peer_id}")
    return connection
