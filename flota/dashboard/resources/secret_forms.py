"""Creates, rotates and removes secrets and configs. A secret's content is never sent back to a page."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from aiohttp import web

from flota.client import lookup, services
from flota.client.errors import ClientError
from flota.client.findings import findings_of
from flota.client.retry import retry_on_conflict
from flota.client.stacks.inventory import history
from flota.dashboard.rendering.actions import done, field_of, is_sent_by_script, warner
from flota.dashboard.rendering.pages import CLUSTER, session_of
from flota.dashboard.rendering.questions import confirm_warnings
from flota.dashboard.rendering.uses import Uses, UsesById
from flota.dashboard.resources.resources import resource_rows
from flota.specs import versions
from flota.specs.access.ownership import FINGERPRINT, STACK
from flota.specs.errors import BadValue
from flota.specs.findings import Finding
from flota.stacks.pruning import entry
from flota.stacks.translation.names import check_stack_name
from flota.stacks.versions import choose
from flota.v1.control_pb2 import (
    CheckChangesRequest,
    CreateConfigRequest,
    CreateSecretRequest,
    RemoveConfigRequest,
    RemoveSecretRequest,
    UpdateServiceRequest,
)
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec, ServiceSpec

routes = web.RouteTableDef()

_KIND = "/resources/{kind:secrets|configs}"


async def _content(request: web.Request) -> bytes:
    """Return the uploaded file unchanged, or else the entered text with LF line endings. Raises ClientError."""
    form = await request.post()
    file = form.get("file")
    data = file.file.read() if isinstance(file, web.FileField) else b""
    text = form.get("content", "")
    if data and text:
        raise ClientError("nothing was stored: give either a text or a file")
    data = data or (text.replace("\r\n", "\n").encode() if isinstance(text, str) else b"")
    if not data:
        raise ClientError("nothing was stored: the content is empty")
    return data


async def _create(request: web.Request, spec: SecretSpec | ConfigSpec) -> str:
    """Create the secret or config and return its id."""
    control = session_of(request).control
    if isinstance(spec, SecretSpec):
        return (await control.CreateSecret(CreateSecretRequest(spec=spec))).secret.id
    return (await control.CreateConfig(CreateConfigRequest(spec=spec))).config.id


def _find(request: web.Request) -> Any:
    objects = getattr(request.app[CLUSTER].tables, request.match_info["kind"])
    if request.match_info["id"] not in objects:
        raise ClientError("it was removed meanwhile")
    return objects[request.match_info["id"]]


@routes.post(_KIND)
async def create(request: web.Request) -> web.StreamResponse:
    """Create a secret or config, optionally as part of a stack."""
    kind = request.match_info["kind"]
    spec = SecretSpec() if kind == "secrets" else ConfigSpec()
    spec.annotations.name, spec.data = await field_of(request, "name"), await _content(request)
    if stack := await field_of(request, "stack"):
        try:
            spec.annotations.labels[STACK] = check_stack_name(stack)
        except BadValue as error:
            raise ClientError(error.of("stack")) from None
    await _create(request, spec)
    return await done(request, f"{spec.annotations.name} is created", f"/resources/{kind}")


@routes.post(_KIND + "/{id}/rotate")
async def rotate(request: web.Request) -> web.StreamResponse:
    """Store a new version, as a deploy does, and update the services to use it.

    The old version is kept for rollbacks.
    """
    kind, old, session = request.match_info["kind"], _find(request), session_of(request)
    tables, former = request.app[CLUSTER].tables, old.spec.annotations.name
    uses = await Uses(request, kind).of([old.id])
    row = next((one for one in resource_rows(kind, request.app[CLUSTER], uses) if one.id == old.id), None)
    if row is None or row.fixed_by:
        why = row.fixed_by if row is not None else "a record of the managers"
        raise ClientError(f"{former} cannot be rotated here: it is {why}")
    spec = type(old.spec)()
    spec.CopyFrom(old.spec)
    by_name = {one.spec.annotations.name: one for one in getattr(tables, kind).values()}
    plain = versions.name_of(old)
    name = spec.annotations.name = choose(
        plain, by_name, versions.family(plain, by_name.values()), lambda _: False
    ).name
    spec.annotations.labels.pop(FINGERPRINT, None)
    spec.annotations.labels[versions.OBJECT] = versions.name_of(old)
    earlier = versions.family(versions.name_of(old), by_name.values())
    spec.annotations.labels.update(versions.activation(earlier))
    spec.data = await _content(request)
    users = [one for one in tables.services.values() if one.spec.annotations.name in row.users]
    users = await _without_pinned(request, old, users)

    async def check() -> list[Finding]:
        current = [await lookup.service(session, one.id) for one in users]
        return findings_of(await session.control.CheckChanges(_trial(spec, former, current)))

    findings = await retry_on_conflict(check)
    if is_sent_by_script(request):
        await confirm_warnings(request, f"Rotate {former}?", "Rotate", findings)
    new_id = await _create(request, spec)
    for service in users:
        try:
            await services.change(session, service.id, partial(_replace, kind, former, name, new_id), warner(request))
        except ClientError as error:
            left = ", ".join(one.spec.annotations.name for one in users[users.index(service) :])
            raise ClientError(f"{name} is created, but {former} is still used by {left}: {error}") from None
    others = await Uses(request, kind).of([new_id, *(one.id for one in earlier)])
    updated = sorted(one.spec.annotations.name for one in users)
    return await done(request, _outcome(name, new_id, updated, others), f"/resources/{kind}")


async def _without_pinned(request: web.Request, old: versions.File, users: list[Service]) -> list[Service]:
    """Drop the services of the stacks whose files name the version `old` with its number."""
    if versions.number_of(old) == 1:
        return users
    pin = entry(versions.kind_of(old), versions.full_name(old))
    pinned = set()
    for stack in {one.spec.annotations.labels.get(STACK, "") for one in users} - {""}:
        past = await history(session_of(request), stack)
        if past and pin in past[0].revision.pinned_versions:
            pinned.add(stack)
    return [one for one in users if one.spec.annotations.labels.get(STACK) not in pinned]


def _outcome(name: str, new_id: str, updated: Sequence[str], uses: UsesById) -> str:
    """Say which consumers have the new version, and which have an earlier one."""

    def named(ids: Iterable[str]) -> str:
        others = (use for id in ids for use in uses[id] if use.kind != "service" or use.name not in updated)
        return ", ".join(sorted({f"{use.kind} {use.name}".strip() for use in others}))

    message = f"{name} is created"
    if updated:
        message += f", and the update of {', '.join(updated)} has begun"
    if following := named(uses.keys() & {new_id}):
        message += f"; {following} will read it at the next use"
    elif not updated:
        message += "; no service uses it"
    if behind := named(uses.keys() - {new_id}):
        message += f"; an earlier version is still used by {behind}"
    return message


def _trial(spec: SecretSpec | ConfigSpec, former: str, users: list[Service]) -> CheckChangesRequest:
    """Build a dry run of the whole rotation, so that a rejected update is found before any service is changed."""
    trial, kind = CheckChangesRequest(is_attempt=True), "secrets" if isinstance(spec, SecretSpec) else "configs"
    if isinstance(spec, SecretSpec):
        trial.changes.add(create_secret=CreateSecretRequest(spec=spec))
    else:
        trial.changes.add(create_config=CreateConfigRequest(spec=spec))
    for service in users:
        update = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec)
        _replace(kind, former, spec.annotations.name, "", update.spec)
        trial.changes.add(update_service=update)
    return trial


def _replace(kind: str, former: str, name: str, new_id: str, spec: ServiceSpec) -> None:
    """Point the spec's references from `former` to the new version. The file name in the container stays the same."""
    word = kind.removesuffix("s")
    for reference in getattr(spec.task.container, kind):
        if getattr(reference, f"{word}_name") == former:
            reference.file.name = reference.file.name or former
            setattr(reference, f"{word}_id", new_id)
    for message, field in versions.name_fields(spec, word):
        if getattr(message, field) == former:
            setattr(message, field, name)


@routes.post(_KIND + "/{id}/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Remove a secret or config. The managers refuse while a service uses it."""
    kind, obj, control = request.match_info["kind"], _find(request), session_of(request).control
    if kind == "secrets":
        await control.RemoveSecret(RemoveSecretRequest(secret_id=obj.id))
    else:
        await control.RemoveConfig(RemoveConfigRequest(config_id=obj.id))
    return await done(request, f"{obj.spec.annotations.name} is removed", f"/resources/{kind}")
