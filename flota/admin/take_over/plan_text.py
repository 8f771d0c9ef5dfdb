"""The text of a take-over's plan. Pure."""

from collections.abc import Iterator

from flota.admin.take_over.downtime import downtime_lines
from flota.admin.take_over.facts import containers_of, key_of
from flota.admin.take_over.journal import Phase
from flota.admin.take_over.networks import summary
from flota.admin.take_over.plan import Plan
from flota.specs.messages.enum_names import word
from flota.specs.syntax.units import format_size
from flota.v1.types_pb2 import PortConfig

_SHORT_ID = 12
_MAX_COLUMN = 40

type Row = tuple[str, str, str]


def plan_lines(plan: Plan) -> Iterator[str]:
    """Yield the plan: one row for each object, and then what is not carried over."""
    name = plan.facts.stack.name
    if plan.only_deploys:
        yield f"The take-over of {name} has made its last copy. Only the deploy is left."
        yield "If it fails, Docker starts again only if no client can have written to the stack."
        return
    if plan.journal.phase is not Phase.COPYING:
        yield f"The take-over of {name} was interrupted, and continues from Docker's data."
    yield f"Taking over the Compose project {name}:"
    rows = [*_containers(plan), *_images(plan), *_volumes(plan), *_binds(plan), *_ports(plan)]
    rows += [("network", name, f"is created as {summary(spec)}") for name, spec in plan.networks.items()]
    width = max((len(subject) for _, subject, _ in rows if len(subject) <= _MAX_COLUMN), default=0)
    for kind, subject, fate in rows:
        yield f"  {kind:<9}  {subject:<{width}}  {fate}"
    if plan.lost:
        yield "Not carried over:"
        yield from (f"  {text}" for text in plan.lost)
    if any(container.is_running for container in plan.facts.own):
        yield from downtime_lines(plan.facts, plan.data)


def _containers(plan: Plan) -> Iterator[Row]:
    for spec in plan.facts.stack.services:
        containers = containers_of(spec, plan.facts)
        for container in containers:
            fate = "is stopped, and replaced" if container.is_running else "does not run, and is replaced"
            yield "container", container.name, f"{fate} by service {spec.annotations.name}"
        if not containers:
            yield "service", spec.annotations.name, "is new: Docker has no container for it"


def _images(plan: Plan) -> Iterator[Row]:
    stack = plan.facts.stack
    rows = []
    for spec in stack.services:
        image = plan.facts.images.get(spec.annotations.name)
        if stack.build_of(spec) is not None:
            fate = "is built"
        elif image is None:
            fate = "is pulled; Docker does not have it"
        elif image.registry_digest:
            fate = f"{format_size(image.size_bytes)}, pulled in the version that Docker has"
        else:
            fate = f"{format_size(image.size_bytes)}, loaded from Docker"
        rows.append(("image", spec.task.container.image.partition("@")[0], fate))
    yield from dict.fromkeys(rows)


def _volumes(plan: Plan) -> Iterator[Row]:
    by_path = {volume.path: volume for volume in plan.facts.docker_volumes.values()}
    for name, source in plan.data.copies.items():
        origin = source
        if (volume := by_path.get(source)) is not None:
            origin = f"the anonymous volume {volume.name[:_SHORT_ID]}" if volume.is_anonymous else volume.name
        origin = "Docker" if origin == name else origin
        kept = "; flota's former data is kept under another name" if name in plan.journal.used else ""
        yield "volume", name, f"{plan.facts.size_of(source)}, copied from {origin}{kept}"
    for name in plan.shared:
        yield "volume", name, "is used as it is: another take-over has copied it"
    for name in sorted(plan.data.remounted):
        yield "volume", name, "mounts the same storage as in Docker"
    for name in sorted(plan.data.new):
        yield "volume", name, "is used as it is" if plan.facts.flota_volumes.get(name) else "starts empty"


def _binds(plan: Plan) -> Iterator[Row]:
    for path, writes in plan.data.binds.items():
        size = plan.facts.size_of(path)
        fate = "used in place" + ("; it does not move to other nodes" if writes and size.has_files else "")
        yield "bind", path, f"{size}, {fate}" if size.has_files else fate
    for path in sorted(plan.data.shipped):
        yield "bind", path, f"{plan.facts.size_of(path)}, shipped as an image"


def _ports(plan: Plan) -> Iterator[Row]:
    stack = plan.facts.stack
    published = set()
    for spec in stack.services:
        for port in spec.endpoint.ports:
            protocol = word(PortConfig.Protocol, port.protocol)
            published.add((port.published_port, protocol))
            subject = f"{port.published_port or 'a new number'}/{protocol}"
            yield "port", subject, f"leads to port {port.target_port} of {key_of(spec, stack)}"
    for container in plan.facts.own:
        for number, protocol in container.ports:
            if (number, protocol) not in published:
                yield "port", f"{number}/{protocol}", f"of {container.name} closes: the files do not publish it"
