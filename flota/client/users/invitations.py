"""Encodes and accepts invitations. The private key is generated locally; only a certificate request is sent."""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

lazy import grpc
lazy from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
lazy from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
lazy from cryptography.x509 import load_pem_x509_certificate
lazy from OpenSSL import SSL

from flota.client.connection.addresses import TCP, address_of, machines_of, parts_of
from flota.client.connection.credentials import Credentials
from flota.client.errors import ClientError, Forbidden, InvalidInput, Refused, Unavailable
lazy from flota.client.session import failure_of
lazy from flota.rpc.auth.key_requests import create_request
lazy from flota.rpc.auth.tokens import JoinToken, joiner_certificate, root_digest
lazy from flota.rpc.channels import managers_channel
lazy from flota.rpc.connecting import becomes_ready
lazy from flota.v1.users_pb2 import AcceptInvitationRequest, User
lazy from flota.v1.users_pb2_grpc import UsersStub

PREFIX = "FLTINV-"
# Seconds for a TLS handshake with a manager.
_TIMEOUT = 5.0


class Invitation(NamedTuple):
    """A parsed invitation. `digest` identifies the swarm's root CA, as in a join token. `managers` are HOST:PORT."""

    digest: str
    secret: str
    managers: tuple[str, ...]

    def __str__(self) -> str:
        return f"{PREFIX}1-{self.digest}-{self.secret}@{','.join(self.managers)}"

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Parse an invitation. Raises InvalidInput, whose message never contains the secret."""
        found = re.fullmatch(rf"{PREFIX}1-([0-9a-z]{{50}})-([0-9a-z]{{25}})@(\S+)", text.strip())
        if found is None:
            raise InvalidInput("invalid invitation: the whole line that `flota user invite` printed is needed")
        return cls(found[1], found[2], tuple(machines_of(address_of(TCP + found[3]))))


async def accept(invitation: Invitation) -> tuple[User, Credentials]:
    """Redeem the invitation, which works only once. Raises ClientError."""
    certificate, key = joiner_certificate(JoinToken(invitation.digest, invitation.secret))
    root = await _root(invitation.managers, invitation.digest, certificate, key)
    invited = Credentials(root, certificate, key)
    try:
        return await _accept_at(invitation.managers, invited, invitation.secret)
    except Unavailable as error:
        failure: ClientError = error
    # The first manager to respond may be partitioned from the others, so try each one.
    for manager in invitation.managers if invitation.managers[1:] else ():
        try:
            # Check first that the manager is up, so that a dead one is not reported as refusing.
            await _root([manager], invitation.digest, certificate, key)
            return await _accept_at([manager], invited, invitation.secret)
        except Forbidden as refusal:
            failure = refusal
        except Unavailable, Refused:
            continue
    raise failure


async def _accept_at(managers: Sequence[str], invited: Credentials, secret: str) -> tuple[User, Credentials]:
    csr, own_key = create_request()
    async with managers_channel(*invited, managers) as channel:
        if not await becomes_ready(channel, managers, _TIMEOUT):
            # A manager has just responded, so the failure means that it rejects the certificate.
            raise Forbidden(
                "the managers refuse the invitation: it was used, withdrawn or has expired, or this machine's clock is "
                "wrong. Ask for another (flota user invite)"
            )
        try:
            answer = await UsersStub(channel).AcceptInvitation(AcceptInvitationRequest(secret=secret, csr=csr))
        except grpc.aio.AioRpcError as error:
            raise failure_of(error, TCP + ",".join(managers)) from None
    return answer.user, Credentials(answer.root, answer.certificate, own_key)


async def _root(managers: Sequence[str], digest: str, certificate: bytes, key: bytes) -> bytes:
    """Return the root certificate with this digest, from the first manager that presents it."""
    reasons: list[str] = []
    strangers: list[str] = []

    async def ask(manager: str) -> bytes:
        try:
            chain = await asyncio.wait_for(_chain(manager, certificate, key), _TIMEOUT)
        except (OSError, UnicodeError) as error:
            reasons.append(f"{manager}: {getattr(error, 'strerror', None) or str(error) or 'no answer'}")
            return b""
        root = next((pem for pem in chain if root_digest(pem) == digest), b"")
        if not root:
            strangers.append(manager)
        return root

    attempts = [asyncio.create_task(ask(manager)) for manager in managers]
    try:
        for attempt in asyncio.as_completed(attempts):
            if root := await attempt:
                return root
    finally:
        for one in attempts:
            one.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)
    if strangers:
        raise Refused(
            f"{strangers[0]} does not belong to the swarm that issued the invitation, or its root has been replaced "
            "since: ask for another (flota user invite)"
        )
    raise Unavailable(
        f"Cannot connect to a manager ({'; '.join(sorted(reasons))}). If this machine knows one by another address, "
        "add tcp://ADDRESS after the invitation"
    )


async def _chain(manager: str, certificate: bytes, key: bytes) -> list[bytes]:
    """Return the manager's certificate chain in PEM. The manager is not trusted yet, so no request is sent."""
    context = SSL.Context(SSL.TLS_CLIENT_METHOD)
    context.set_alpn_protos([b"h2"])
    context.use_certificate(load_pem_x509_certificate(certificate))
    private = load_pem_private_key(key, None)
    assert isinstance(private, EllipticCurvePrivateKey)
    context.use_privatekey(private)
    tls = SSL.Connection(context)
    tls.set_connect_state()
    _, host, port = parts_of(manager)
    reader, writer = await asyncio.open_connection(host.strip("[]"), port)
    try:
        while True:
            try:
                tls.do_handshake()
                break
            except SSL.WantReadError:
                with suppress(SSL.WantReadError):
                    writer.write(tls.bio_read(1 << 16))
                if not (data := await reader.read(1 << 16)):
                    raise OSError("it closed the connection") from None
                tls.bio_write(data)
            except SSL.Error:
                raise OSError("it does not speak TLS like a manager") from None
    finally:
        writer.close()
    return [one.public_bytes(Encoding.PEM) for one in tls.get_peer_cert_chain(as_cryptography=True) or ()]
