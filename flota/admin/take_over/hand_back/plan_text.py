"""The text of a hand-back's plan, and of its end. Pure."""

from collections.abc import Iterator

from flota.admin.take_over.downtime import copy_line, expected_line
from flota.admin.take_over.facts import Size
from flota.admin.take_over.guard import original_name
from flota.admin.take_over.hand_back.destinations import misnamed
from flota.admin.take_over.hand_back.plan import Plan, has_work, other_services
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name


def plan_lines(plan: Plan) -> Iterator[str]:
    """Yield the plan as text."""
    rows = _rows(plan)
    yield f"Handing {plan.facts.project} back to Docker:"
    width = max((len(subject) for _, subject, _ in rows), default=0)
    for kind, subject, fate in rows:
        yield f"  {kind:<9}  {subject:<{width}}  {fate}"
    if plan.facts.own_specs and not plan.refusals:
        yield from _downtime_lines(plan)


def plan_document(plan: Plan) -> dict[str, object]:
    """Return the plan for --format."""
    steps = [{"Kind": kind, "Name": subject, "Note": fate} for kind, subject, fate in _rows(plan)]
    return {"Stack": plan.facts.project, "Steps": steps, "Warnings": plan.warnings, "Refusals": plan.refusals}


def ending_lines(plan: Plan) -> Iterator[str]:
    """Yield who serves after the hand-back, and which of flota's volumes are no longer needed."""
    facts = plan.facts
    if facts.needs_compose or not any(map(facts.is_started, facts.own)):
        command = "docker compose up -d" + (" --force-recreate" if plan.needs_recreation else "")
        yield f"Docker has the data of {facts.project}. To start the project, run {command} in its folder."
    else:
        yield f"Docker runs {facts.project} again."
    if plan.has_changes:
        yield "Its containers are those of the take-over. The warnings above say how they differ from the stack."
    hidden = misnamed(plan.copies, facts)
    spare = [
        name
        for name in plan.volumes
        if name not in hidden and len(facts.holders(name)) <= 1 and not other_services(name, facts)
    ]
    if kept := [name for name in dict.fromkeys([*facts.journal.volumes, *plan.volumes]) if name not in spare]:
        yield (
            f"Keep these volumes of flota, which may hold data that Docker lacks or will not mount: {', '.join(kept)}. "
            "flota volume export gives their files."
        )
    if spare:
        yield f"To free flota's space, once you have checked the data: flota volume rm {shell_words(*spare)}"


def _downtime_lines(plan: Plan) -> Iterator[str]:
    facts = plan.facts
    repeated = (name for name in plan.copies.values() if name not in plan.without_first_pass)
    passes = [facts.passes[name] for name in repeated if name in facts.passes]
    yield expected_line(sum(measured.seconds for measured in passes))
    if passes:
        yield copy_line(passes)
    for name, reason in plan.without_first_pass.items():
        yield f"  plus the whole copy of volume {name} ({facts.sizes.get(name, Size())}), with no first pass: {reason}"
    if facts.needs_compose or plan.needs_recreation:
        yield "  plus the time until you run docker compose up -d"


def _rows(plan: Plan) -> list[tuple[str, str, str]]:
    """Return the kind, the name and the fate of each object."""
    if not has_work(plan.facts):
        return []
    facts = plan.facts
    rows = [("service", spec.annotations.name, "is removed") for spec in facts.own_specs]
    for directory, name in plan.copies.items():
        holder = next(map(node_name, facts.holders(name)), "this node")
        rows.append(("volume", name, f"is copied from {holder} to {directory}; the present files are kept beside it"))
    for container in facts.own:
        if container.is_running:
            fate = "is stopped, and started again" if plan.copies else "keeps running"
        else:
            fate = "is started" if facts.is_started(container) and not plan.needs_recreation else "stays stopped"
        rows.append(("container", original_name(container), fate))
    rows += [("container", name, "no longer exists") for name in facts.missing]
    return rows
