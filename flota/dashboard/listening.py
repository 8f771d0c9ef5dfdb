"""The dashboard's listeners: loopback for the local user, or TLS on a manager for users and reverse proxies."""

import functools
import hashlib
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from aiohttp import web
from cryptography import x509

from flota.client.errors import ClientError
from flota.client.session import Session
from flota.dashboard.access.access import Visitors
from flota.dashboard.access.authentication import PersonSession
from flota.dashboard.rendering.pages import CLUSTER
from flota.dashboard.serving import VISITORS, make_app
from flota.dashboard.state.cluster import Watched
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import MANAGER_NAME
from flota.specs.routing.reverse_proxy import IS_CURRENT, MAX_HEADER_BYTES
from flota.v1.local_pb2 import InfoRequest


def names_of(certificate: Path) -> list[str]:
    """The host names in a server's certificate."""
    found = x509.load_pem_x509_certificate(certificate.read_bytes())
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = names.get_values_for_type(x509.IPAddress)
    return [
        *(name.lower() for name in names.get_values_for_type(x509.DNSName)),
        *(f"[{address}]" if address.version == 6 else str(address) for address in addresses),
    ]


async def serve_users(
    session: Session, listen: str, tls: Path, identity: Identity, ready: Callable[[], Awaitable[None]]
) -> None:
    """Serve users and reverse proxies at HOST:PORT until `ready` returns. `identity` is the local manager's.

    `tls` is the directory of the server's cert.pem and key.pem. Raises ClientError.
    """
    host, _, port = listen.rpartition(":")
    info = await session.local.Info(InfoRequest())
    address = next((peer.address for peer in info.managers if peer.node_id == identity.node_id), "")
    if not address:
        raise ClientError("this machine is no manager, or does not know yet where it can be reached")
    connect = functools.partial(PersonSession, session.host, identity, info.local_manager or address)
    try:
        app = make_app(session, int(port), names_of(tls / "cert.pem"), connect, tls / "usage")
        context = server_context(tls, identity, app[CLUSTER])
        runner = await _runner(app)
        try:
            await web.TCPSite(runner, host.strip("[]"), int(port), ssl_context=context).start()
            await ready()
        finally:
            await runner.cleanup()
    except (OSError, ValueError, x509.ExtensionNotFound) as error:
        raise ClientError(f"cannot serve {listen} with cert.pem and key.pem of {tls}: {error}") from None


def server_context(tls: Path, identity: Identity, cluster: Watched) -> ssl.SSLContext:
    """Return the server's TLS context. Browsers get the certificate in `tls`.

    Reverse proxies get the manager's certificate, and learn through ALPN whether this dashboard's state is current.
    """
    context, current, outdated = (_tls(one, identity) for one in (tls, identity.directory, identity.directory))
    current.set_alpn_protocols([IS_CURRENT])

    def choose(connection: Any, name: str | None, _: object) -> int | None:
        if name == MANAGER_NAME:
            if not cluster.known:
                # The route and the nodes are not known yet. Fail, so that the proxy tries the next manager.
                return ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE
            connection.context = outdated if cluster.stale_reason else current
        return None

    context.sni_callback = choose
    return context


def _tls(directory: Path, identity: Identity) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # A client certificate is optional, because webhooks are authorized by their token instead.
    context.verify_mode = ssl.CERT_OPTIONAL
    context.load_verify_locations(cadata=identity.root_pem.decode())
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return context


def _own_usage_file(session: Session) -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "flota" / f"usage-{hashlib.sha256(session.host.encode()).hexdigest()[:16]}"


async def _runner(app: web.Application) -> web.AppRunner:
    # Allow large headers: a browser sends the cookies of all sites of the parent domain in one header.
    runner = web.AppRunner(
        app, access_log=None, handler_cancellation=True, shutdown_timeout=1.0, max_field_size=MAX_HEADER_BYTES
    )
    await runner.setup()
    return runner


async def serve(session: Session, port: int, ready: Callable[[str, Visitors], Awaitable[None]]) -> None:
    """Serve on loopback until cancelled. `ready` is called with the URL and the issuer of login links."""
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind(("127.0.0.1", port))
    except OSError as error:
        listener.close()
        raise ClientError(f"cannot listen on 127.0.0.1:{port}: {error.strerror} (--port takes another one)") from None
    port = listener.getsockname()[1]
    app = make_app(session, port, usage=_own_usage_file(session))
    runner = await _runner(app)
    try:
        await web.SockSite(runner, listener).start()
        await ready(f"http://127.0.0.1:{port}", app[VISITORS])
    finally:
        await runner.cleanup()
