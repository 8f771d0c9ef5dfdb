"""Keeps a user's files current while they are used: certificate, root, and a context's list of managers.

The managers say when a certificate is due, so a command loads no cryptography until then. The key stays the same, so
each file is right on its own, whenever the process ends. A failure here never fails the command.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING

from flota.client import contexts
from flota.client.addresses import TCP
from flota.client.errors import ClientError

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.v1.users_pb2 import GetCallerResponse

# Seconds for each call.
_PATIENCE = 5.0
# Seconds before its end from which a certificate that cannot be renewed is warned of.
_WARNING = 14 * 86400


async def keep_current(session: Session) -> None:
    """For a `remote` session; runs beside its other calls."""
    import grpc

    from flota.v1.users_pb2 import GetCallerRequest

    try:
        request = GetCallerRequest(certificate=session.credentials.certificate)
        answer = await session.users.GetCaller(request, timeout=_PATIENCE)
    except (grpc.aio.AioRpcError, ClientError):
        # The command's own calls report it; managers of earlier releases renew nothing.
        return
    target = session.target
    if target.credentials or not os.access(target.certificates, os.W_OK):
        _warn_of_end(session, answer)
        return
    try:
        if answer.root != session.credentials.root:
            contexts.replace_file(target.certificates / "ca.pem", answer.root)
        if answer.renew:
            await _renew(session)
        learned = tuple(TCP + manager for manager in answer.managers)
        if target.context is not None and learned and learned != target.context.learned:
            contexts.save(contexts.load(target.context.name)._replace(learned=learned))
    except (grpc.aio.AioRpcError, ClientError, OSError, ValueError) as error:
        if answer.renew:
            why = error.details() if isinstance(error, grpc.aio.AioRpcError) else error
            session.warn(f"your certificate is due for renewal, which failed: {why}")


async def _renew(session: Session) -> None:
    from flota.rpc.auth.key_requests import request_for
    from flota.v1.users_pb2 import RenewCertificateRequest

    request = RenewCertificateRequest(csr=request_for(session.credentials.key))
    answer = await session.users.RenewCertificate(request, timeout=_PATIENCE)
    contexts.replace_file(session.target.certificates / "ca.pem", answer.root)
    contexts.replace_file(session.target.certificates / "cert.pem", answer.certificate)


def _warn_of_end(session: Session, answer: GetCallerResponse) -> None:
    where = "FLOTA_CREDENTIALS" if session.target.credentials else f"{session.target.certificates} (read-only)"
    if answer.former_root:
        session.warn(f"the certificate in {where} is of a replaced root, and ends with the next rotation: replace it")
    elif answer.renew and answer.expires_at.seconds - time.time() < _WARNING:
        session.warn(f"the certificate in {where} ends {answer.expires_at.ToDatetime():%Y-%m-%d %H:%M} UTC: replace it")


def expiry_of(certificate: bytes) -> str:
    """Words for a certificate that has ended; empty for any other. Managers just close the connection then."""
    from cryptography import x509

    try:
        end = x509.load_pem_x509_certificate(certificate).not_valid_after_utc
    except ValueError:
        return "your cert.pem is not a certificate"
    return f"your certificate ended {end:%Y-%m-%d %H:%M} UTC" if end.timestamp() < time.time() else ""
