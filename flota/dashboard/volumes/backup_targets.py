"""Adds, checks and removes backup targets. A target's password and credentials become secrets."""

import secrets
from contextlib import AsyncExitStack, suppress

import grpc
from aiohttp import web

from flota.client.backup_targets import new_target, target_warning
from flota.client.errors import InvalidInput
from flota.client.session import Session
from flota.client.text.formatting import capital
from flota.dashboard.rendering.actions import done, field_of
from flota.dashboard.rendering.pages import browser_session_of, require, session_of
from flota.v1.backups_pb2 import RemoveBackupTargetRequest, SetBackupTargetRequest
from flota.v1.control_pb2 import CreateSecretRequest, RemoveSecretRequest
from flota.v1.specs_pb2 import SecretSpec

routes = web.RouteTableDef()

_PATH, _PAGE = "/backup-targets", "/resources/backups"


def _require_admin(request: web.Request) -> None:
    require(request, browser_session_of(request).rights.admin, "manage backup targets")


async def _password(request: web.Request) -> str:
    """Return the password, if the admin has typed it twice and has a copy of it. Raises InvalidInput."""
    password = await field_of(request, "secret_password")
    if not password:
        raise InvalidInput("nothing was added: a password is needed")
    if password != await field_of(request, "secret_repeated"):
        raise InvalidInput("nothing was added: the two passwords differ")
    if not await field_of(request, "has_copy"):
        raise InvalidInput("nothing was added: keep a copy of the password outside the swarm, and confirm that")
    return password


async def _credentials(request: web.Request) -> str:
    """Return the content of the credentials secret; empty for a directory. Raises InvalidInput."""
    private_key = (await field_of(request, "secret_private_key")).replace("\r\n", "\n")
    key_id, key = await field_of(request, "secret_key_id"), await field_of(request, "secret_key")
    if private_key and (key_id or key):
        raise InvalidInput("nothing was added: give either a private key for SFTP, or the access key for S3")
    if bool(key_id) != bool(key):
        raise InvalidInput("nothing was added: S3 needs both the access key ID and the secret access key")
    return s3_credentials(key_id, key) if key else private_key


def s3_credentials(key_id: str, key: str) -> str:
    """Return the lines of a credentials secret. Without quotes, a space and # in a value would begin a comment."""
    key_id, key = (f"'{value}'" if '"' in value else f'"{value}"' for value in (key_id, key))
    return f"AWS_ACCESS_KEY_ID={key_id}\nAWS_SECRET_ACCESS_KEY={key}\n"


async def _create_secret(session: Session, kind: str, content: str, undo: AsyncExitStack) -> str:
    """Create a secret that `undo` removes again, and return its name."""
    spec = SecretSpec(data=content.encode())
    # The secrets of a removed target stay, because its backups need them. A new target must not collide with them.
    spec.annotations.name = f"backup-{kind}-{secrets.token_hex(4)}"
    secret = (await session.control.CreateSecret(CreateSecretRequest(spec=spec))).secret

    async def remove() -> None:
        # The managers refuse this if the target was stored after all.
        with suppress(grpc.aio.AioRpcError):
            await session.control.RemoveSecret(RemoveSecretRequest(secret_id=secret.id))

    undo.push_async_callback(remove)
    return spec.annotations.name


@routes.post(_PATH)
async def add(request: web.Request) -> web.StreamResponse:
    """Add a target, and try it. A refused target leaves no secret behind."""
    _require_admin(request)
    session, target = session_of(request), new_target(await field_of(request, "name"))
    target.url = await field_of(request, "url")
    target.server_keys = (await field_of(request, "server_keys")).replace("\r\n", "\n")
    password, credentials = await _password(request), await _credentials(request)
    async with AsyncExitStack() as undo:
        target.password_secret = await _create_secret(session, "password", password, undo)
        if credentials:
            target.credentials_secret = await _create_secret(session, "credentials", credentials, undo)
        await session.backups.SetBackupTarget(SetBackupTargetRequest(target=target))
        undo.pop_all()
    if warning := await target_warning(session, target.name):
        return await done(request, f"The target is added, but {warning}", _PAGE, tone="bad")
    return await done(request, f"Backup target {target.name} is added, and the leader can use it", _PAGE)


@routes.post(_PATH + "/{name}/test")
async def check(request: web.Request) -> web.StreamResponse:
    """Have the leader try a target."""
    _require_admin(request)
    name = request.match_info["name"]
    if warning := await target_warning(session_of(request), name):
        return await done(request, capital(warning), _PAGE, tone="bad")
    return await done(request, f"The leader can use backup target {name}", _PAGE)


@routes.post(_PATH + "/{name}/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Remove a target. The managers refuse while a plan uses it."""
    name = request.match_info["name"]
    await session_of(request).backups.RemoveBackupTarget(RemoveBackupTargetRequest(name=name))
    return await done(request, f"Backup target {name} is removed. Its backups and secrets stay.", _PAGE)
