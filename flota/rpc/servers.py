"""flota's gRPC servers: one on a unix socket for this machine, and those with mutual TLS for nodes.

All run every call through the same interceptor (interceptor.py).
"""

import errno
import socket
from collections.abc import Callable
from functools import cached_property
from pathlib import Path

import grpc
import grpc.aio

from flota.base.files.socket_files import root_only
from flota.base.processes.port_holders import holder
from flota.rpc.auth.callers import Authenticator, Caller, Trust
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import KEEPALIVE, MAX_ANSWER_BYTES, MAX_MESSAGE_BYTES, PING_INTERVAL
from flota.rpc.grpc_workarounds.accepting import AcceptingServer
from flota.rpc.grpc_workarounds.certificate_fetcher import CertificateFetcher, ServerKeys
from flota.rpc.handler_runner import LARGEST_TAKEN, Audit, Redact
from flota.rpc.interceptor import Interceptor, Router
from flota.rpc.open_streams import Subscribe
from flota.specs.networks.node_addresses import node_address

_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_send_message_length", MAX_ANSWER_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.so_reuseport", 0),
]
_SESSION_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_send_message_length", MAX_ANSWER_BYTES),
    ("grpc.max_receive_message_length", LARGEST_TAKEN),
    ("grpc.so_reuseport", 0),
]
_NODE_OPTIONS: list[tuple[str, int]] = [
    *_SESSION_OPTIONS,
    # The server pings only if a client's ping or a lease's renewal, which is due every 2 s, has not come.
    *(dict(KEEPALIVE) | {PING_INTERVAL: 2200}).items(),
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.http2.max_ping_strikes", 0),
]


class _LateAuthenticator:
    """Loads the cryptographic library when the first call has to be authenticated."""

    def __init__(self, trust: Callable[[], Trust]) -> None:
        self._trust = trust

    def __call__(self, chain_pem: bytes) -> Caller:
        return self._authenticator(chain_pem)

    def now(self, caller: Caller) -> Caller:
        return self._authenticator.now(caller)

    @cached_property
    def _authenticator(self) -> Authenticator:
        from flota.rpc.auth.authentication import CertificateAuthenticator

        return CertificateAuthenticator(self._trust)


def local_server(
    path: Path, router: Router | None = None, audit: Audit | None = None, redact: Redact | None = None
) -> grpc.aio.Server:
    """A server on a unix socket that only root may use; add servicers, then start it. Replaces a stale socket."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    server = grpc.aio.server(interceptors=[Interceptor(None, router, audit=audit, redact=redact)], options=_OPTIONS)
    with root_only():
        bound = server.add_insecure_port(f"unix://{path}")
    if bound == 0:
        raise OSError(f"cannot listen on {path}")
    return server


def node_server(
    identity: Identity,
    trust: Callable[[], Trust],
    listen: str,
    router: Router | None = None,
    watch: Callable[[str, str], None] | None = None,
    audit: Audit | None = None,
    advertised: str = "",
    redact: Redact | None = None,
    subscribe: Subscribe | None = None,
) -> grpc.aio.Server:
    """Create a mutual TLS server for other nodes on `listen` (host:port). The caller adds servicers and starts it.

    `trust` is evaluated at every handshake and every call, so that token rotations and node removals apply at once.
    `audit` is called for mutating calls, and `redact` for each response. For `watch` and `subscribe`, see OpenStreams.
    This node's own calls over loopback count as coming from `advertised` (host:port). Raises OSError if the address
    cannot be bound.
    """
    own_node = _own_node(identity, advertised)
    interceptor = Interceptor(_LateAuthenticator(trust), router, watch, audit, own_node, redact, subscribe)
    # The type stubs describe gRPC's public Server class, not the private one that AcceptingServer extends.
    server: grpc.aio.Server = AcceptingServer([interceptor], _NODE_OPTIONS)  # type: ignore[assignment]
    try:
        bound = server.add_secure_port(listen, _credentials(identity, trust))
    except RuntimeError:
        bound = 0
    if bound == 0:
        raise OSError(f"cannot listen on {listen}: {_why_not(listen)}")
    return server


def session_server(
    identity: Identity,
    trust: Callable[[], Trust],
    path: Path,
    router: Router | None = None,
    audit: Audit | None = None,
    advertised: str = "",
    redact: Redact | None = None,
    subscribe: Subscribe | None = None,
) -> grpc.aio.Server:
    """Like `node_server`, on a unix socket for this machine's worker. Replaces a stale socket.

    It sends no pings, which gRPC can only set for a whole server. The kernel closes the connection of an ended process.
    """
    path.unlink(missing_ok=True)
    own_node = _own_node(identity, advertised)
    interceptor = Interceptor(_LateAuthenticator(trust), router, None, audit, own_node, redact, subscribe)
    server = grpc.aio.server(interceptors=[interceptor], options=_SESSION_OPTIONS)
    with root_only():
        bound = server.add_secure_port(f"unix://{path}", _credentials(identity, trust))
    if bound == 0:
        raise OSError(f"cannot listen on {path}")
    return server


def _own_node(identity: Identity, advertised: str) -> tuple[str, str] | None:
    address = node_address(advertised.rpartition(":")[0].strip("[]"))
    return (identity.node_id, address) if address else None


def _credentials(identity: Identity, trust: Callable[[], Trust]) -> grpc.ServerCredentials:

    def read_keys() -> ServerKeys:
        # Reload first: `trust` may read its root from the identity.
        identity.reload()
        now = trust()
        roots = b"".join((now.root_pem, *(pem for pem, _ in now.joiners), *now.invited, now.former_root_pem))
        return ServerKeys(identity.key_pem, identity.certificate_pem, roots)

    fetcher = CertificateFetcher(read_keys)
    return grpc.dynamic_ssl_server_credentials(
        fetcher.current(),
        fetcher,  # type: ignore[arg-type]  # None = unchanged, which the stubs do not know
        require_client_authentication=True,
    )


def _why_not(listen: str) -> str:
    """The kernel's reason for refusing an address, which gRPC does not report."""
    host, _, port = listen.rpartition(":")
    try:
        for family, kind, protocol, _, address in socket.getaddrinfo(
            host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        ):
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            found = holder(int(port))
            which = f" ({found})" if found else ""
            return f"another process is listening there{which}: choose another port with --listen-addr"
        return error.strerror or str(error)
    except ValueError:
        return "host:port is needed"
    return "another process was listening there"
