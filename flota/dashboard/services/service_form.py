"""The form that changes a service's image, variables and limits. It shows the differences before it applies them."""

import copy
import hashlib
from collections.abc import Mapping
from dataclasses import astuple, dataclass, fields
from typing import Any

import grpc
from aiohttp import web

from flota.client import lookup
from flota.client.errors import ClientError, InvalidInput
from flota.client.images.image_pins import pin
from flota.client.services import check_update, send_update
from flota.client.text.formatting import capital
from flota.dashboard.rendering.actions import field_of, reason_of, warner
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, require, session_of, show
from flota.dashboard.services.services import changed, find
from flota.specs.errors import BadValue
from flota.specs.syntax.units import format_cpus, format_size, parse_cpus, parse_size
from flota.stacks.editing import stale_digest, written_image
from flota.stacks.plan import differences
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.specs_pb2 import ServiceSpec

routes = web.RouteTableDef()

_PATH = "/services/{name}/change"


@dataclass(frozen=True)
class Form:
    """The form's field values. An empty limit means unlimited."""

    image: str
    environment: str
    cpus: str
    memory: str
    processes: str


def form_of(spec: ServiceSpec) -> Form:
    """Fill the form from a spec. Variables with multi-line values are omitted."""
    limits, processes = spec.task.resources.limits, spec.task.resources.pids_limit
    return Form(
        written_image(spec),
        "\n".join(filter(_is_one_line, spec.task.container.env)),
        format_cpus(limits.nano_cpus) if limits.nano_cpus else "",
        format_size(limits.memory_bytes) if limits.memory_bytes else "",
        str(processes) if processes > 0 else "",
    )


def _is_one_line(variable: str) -> bool:
    return "\n" not in variable and "\r" not in variable


def changed_spec(stored: ServiceSpec, form: Form) -> ServiceSpec:
    """A copy with the fields that the user has changed; the others stay exactly as they are. Raises InvalidInput."""
    spec, before = copy.deepcopy(stored), form_of(stored)
    container, resources = spec.task.container, spec.task.resources
    if form.image != before.image:
        if why := stale_digest(form.image, container.image):
            raise InvalidInput(why)
        container.image = form.image
    if form.environment != before.environment:
        container.env[:] = _variables(form.environment, list(container.env))
    for name, parse, message, field in (
        ("cpus", parse_cpus, resources.limits, "nano_cpus"),
        ("memory", parse_size, resources.limits, "memory_bytes"),
        ("processes", _count, resources, "pids_limit"),
    ):
        if (text := getattr(form, name)) != getattr(before, name):
            try:
                setattr(message, field, parse(text) if text else 0)
            except BadValue as error:
                raise InvalidInput(error.of(f"limit of {name}")) from None
    return spec


def _count(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise BadValue(text, "a whole number of at most 9 digits is needed")
    return int(text)


def _variables(text: str, stored: list[str]) -> list[str]:
    made: dict[str, str] = {}
    for number, line in enumerate(text.split("\n"), 1):
        name, equals, _ = line.partition("=")
        if not line.strip():
            continue
        if line not in stored and not (equals and name.split() == [name]):
            raise InvalidInput(f"line {number} of the variables is invalid: NAME=VALUE is needed")
        if name in made:
            raise InvalidInput(f"line {number} of the variables sets {name} a second time")
        made[name] = line
    return [*made.values(), *(one for one in stored if not _is_one_line(one) and one.partition("=")[0] not in made)]


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()


async def _page(request: web.Request, stored: ServiceSpec, form: Form, **more: object) -> web.StreamResponse:
    async def make() -> Mapping[str, Any]:
        service = find(request)
        return {
            "service": service,
            "form": form,
            "before": _digest(astuple(form_of(stored))),
            "not_shown": [one.partition("=")[0] for one in stored.task.container.env if not _is_one_line(one)],
            "is_followed": service.stack in request.app[CLUSTER].storage.followed,
            "error": "",
            "warnings": (),
            "differences": None,
            **more,
        }

    return await show(request, "change.html", make, live=False)


def _require_change(request: web.Request) -> str:
    """Return the service's id. Raises HTTPForbidden if the user may not change the service."""
    service = find(request)
    require(request, browser_session_of(request).rights.change(service.stack), f"change the service {service.name}")
    return service.id


@routes.get(_PATH)
async def begin(request: web.Request) -> web.StreamResponse:
    """The form with the present values."""
    spec = (await lookup.service(session_of(request), _require_change(request))).spec
    return await _page(request, spec, form_of(spec))


@routes.post(_PATH)
async def change(request: web.Request) -> web.StreamResponse:
    """Preview the form's changes to the spec. Apply them only if the user has already seen an identical preview."""
    session = session_of(request)
    service = await lookup.service(session, _require_change(request))
    stored, name = service.spec, service.spec.annotations.name
    texts = {one.name: await field_of(request, one.name) for one in fields(Form)}
    # Do not strip this field: trailing spaces belong to the last variable's value.
    texts["environment"] = str((await request.post()).get("environment", "")).replace("\r\n", "\n")
    form, before, warnings = Form(**texts), await field_of(request, "before"), []
    if before != _digest(astuple(form_of(stored))):
        warnings.append(f"{name} was changed after this form was opened. The differences below would undo that.")
    try:
        spec = changed_spec(stored, form)
        if spec.task.container.image != stored.task.container.image:
            warnings += await pin(session, spec)
        found = differences(stored, spec, {})
        update = UpdateServiceRequest(spec=spec)
        if found and await field_of(request, "shown") == _digest(found):
            await send_update(session, service, update, warner(request))
            return await changed(request, name, f"The update of {name} has begun", f"/services/{name}")
        warnings += await check_update(session, service, update)
    except (ClientError, grpc.aio.AioRpcError) as error:
        return await _page(request, stored, form, before=before, error=capital(reason_of(request, error)))
    if await field_of(request, "shown"):
        warnings.insert(0, "Nothing was changed: the differences are not those that were shown.")
    return await _page(request, stored, form, before=before, warnings=warnings, differences=found, shown=_digest(found))
