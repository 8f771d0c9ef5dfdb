"""Refreshes a user's certificate, the root certificate and a context's list of managers while a command runs.

The managers report when renewal is due, so a command imports no cryptography before then. The key never changes, so the
files stay consistent if the process is killed between writes. A failure here never fails the command.
"""

import os
from collections.abc import Callable

lazy import grpc
lazy from cryptography import x509

from flota.base.wall_time import seconds_until, wall_time
from flota.client.connection import contexts
from flota.client.connection.addresses import TCP
from flota.client.errors import ClientError
lazy from flota.client.connection.credentials import Credentials
lazy from flota.client.connection.targets import Target
lazy from flota.rpc.auth.key_requests import request_for
lazy from flota.v1 import users_pb2_grpc
lazy from flota.v1.users_pb2 import GetCallerRequest, GetCallerResponse, RenewCertificateRequest

# Seconds for each call.
_TIMEOUT = 5.0
# Warn about a non-renewable certificate this many seconds before it expires.
_WARNING = 14 * 86400


async def keep_current(
    users: users_pb2_grpc.UsersAsyncStub, target: Target, own: Credentials, warn: Callable[[str], None]
) -> bool:
    """Refresh the user's certificate files. Return True if the certificate was issued by a replaced root CA.

    This runs concurrently with the session's other calls.
    """
    try:
        request = GetCallerRequest(certificate=own.certificate)
        answer = await users.GetCaller(request, timeout=_TIMEOUT)
    except grpc.aio.AioRpcError:
        # The command's own calls will report the error.
        return False
    if target.credentials or answer.user.fixed_end or not os.access(target.certificates, os.W_OK):
        _warn_of_expiry(target, answer, warn)
        return answer.former_root
    is_former = answer.former_root
    try:
        if answer.root != own.root:
            contexts.replace_file(target.certificates / "ca.pem", answer.root)
        if answer.renew:
            await _renew(users, target, own)
            is_former = False
        learned = tuple(TCP + manager for manager in answer.managers)
        if target.context is not None and learned and learned != target.context.learned:
            contexts.save(contexts.load(target.context.name)._replace(learned=learned))
    except (grpc.aio.AioRpcError, ClientError, OSError, ValueError) as error:
        if answer.renew:
            why = error.details() if isinstance(error, grpc.aio.AioRpcError) else error
            warn(f"your certificate is due for renewal, which failed: {why}")
    return is_former


async def _renew(users: users_pb2_grpc.UsersAsyncStub, target: Target, own: Credentials) -> None:
    request = RenewCertificateRequest(csr=request_for(own.key))
    answer = await users.RenewCertificate(request, timeout=_TIMEOUT)
    contexts.replace_file(target.certificates / "ca.pem", answer.root)
    contexts.replace_file(target.certificates / "cert.pem", answer.certificate)


def _warn_of_expiry(target: Target, answer: GetCallerResponse, warn: Callable[[str], None]) -> None:
    where = "FLOTA_CREDENTIALS" if target.credentials else str(target.certificates)
    if not (target.credentials or answer.user.fixed_end):
        where += " (read-only)"
    if answer.former_root:
        warn(
            f"the certificate in {where} was issued by a replaced root, and expires with the next rotation: replace it"
        )
    elif (answer.renew or answer.user.fixed_end) and seconds_until(answer.expires_at.seconds) < _WARNING:
        warn(f"the certificate in {where} ends {answer.expires_at.ToDatetime():%Y-%m-%d %H:%M} UTC: replace it")


def expiry_of(certificate: bytes) -> str:
    """Return a message if the certificate is expired or invalid, else "".

    The client checks this itself, because managers close the connection without giving a reason.
    """
    try:
        end = x509.load_pem_x509_certificate(certificate).not_valid_after_utc
    except ValueError:
        return "your cert.pem is not a certificate"
    return f"your certificate ended {end:%Y-%m-%d %H:%M} UTC" if end.timestamp() < wall_time() else ""
