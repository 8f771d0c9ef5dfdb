"""The table of tasks: `service ps`, `node ps`, `stack ps`.

Tasks are grouped by slot, newest first; earlier tasks are marked with ` \\_ `. Columns and words are Docker's, except
that a table shows the replacement of a crashed task as restarting instead of ready.
"""

import math
import re
from collections.abc import Container, Iterable, Mapping

from flota.base.wall_time import seconds_until
from flota.client.text.formatting import capital, ellipsis, natural, short_id, short_image, since
from flota.client.text.summaries import address_text, display_name, protocol_word
from flota.specs.messages.status_phrases import OOM_AT_LIMIT, OOM_ON_NODE, causes_of, download_progress
from flota.specs.messages.wording import brief
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.services.service_tasks import awaits_restart, is_to_restart
from flota.specs.sort_keys import creation_order
from flota.specs.task_states import short_name
from flota.terminal.output.screen import echo, is_for_people
from flota.terminal.output.tables import Column, print_rows, table_lines
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import PortConfig

COLUMNS = (
    Column("ID", "ID"),
    Column("Name", "NAME"),
    Column("Image", "IMAGE"),
    Column("Node", "NODE"),
    Column("DesiredState", "DESIRED STATE"),
    Column("CurrentState", "CURRENT STATE"),
    Column("Error", "ERROR"),
    Column("Ports", "PORTS"),
)
_WHY = Column("Why", "WHY")
_EARLIER = " \\_ "
_MAX_ERROR = 30


def nothing_listens(port: int) -> str:
    """The problem and its fix for a task that does not listen on the port of its route."""
    return f"no program listens at port {port}, where a route leads: name its port, and have it listen on 0.0.0.0"


def closed_published_port(port: int) -> str:
    """The problem and its fix for a task that does not listen on the target of a published port."""
    return f"no program listens at port {port}, which is published: publish its port, and have it listen on 0.0.0.0"


def hostnames(nodes: Iterable[Node]) -> dict[str, str]:
    """Hostnames by node id."""
    return {node.id: node_name(node) for node in nodes}


def task_names(tasks: Iterable[Task]) -> dict[str, str]:
    """The names of tasks by their short ids, such as web.1.9w2k4t7p1c0x."""
    return {short_id(task.id): f"{display_name(task)}.{short_id(task.id)}" for task in tasks}


def with_task_names(decision: str, names: Mapping[str, str]) -> str:
    """Replace the short ids in the text of a decision by their `task_names`."""
    return re.sub(r"\w+", lambda word: names.get(word[0], word[0]), decision) if names else decision


def print_tasks(
    tasks: Iterable[Task],
    nodes: Mapping[str, str],
    form: str | None = None,
    quiet: bool = False,
    no_trunc: bool = False,
    no_resolve: bool = False,
    why: bool = False,
    given_up: Container[str] = (),
    compact: bool = False,
) -> None:
    """Print `tasks`; `nodes` maps ids to hostnames; `why` adds the newest decision about each.

    `given_up` are the ids of tasks that should run but will not be restarted. With `compact`, a narrow terminal gets
    fewer columns, so that a task without an error takes one line. Global tasks are named after their nodes.

    Raises BadFlag for a bad template.
    """
    ordered = sorted(tasks, key=lambda task: task.meta.version.index, reverse=True)
    ordered.sort(key=lambda task: creation_order(task.meta), reverse=True)
    ordered.sort(key=lambda task: natural(display_name(task, no_resolve)))
    rows: list[dict[str, str]] = []
    table = form in (None, "") or str(form).startswith("table")
    above, compact = "", compact and is_for_people()
    names = task_names(ordered) if why and is_for_people() else {}
    for task in ordered:
        name = display_name(task, no_resolve)
        if compact and not no_resolve and task.node_id in nodes:
            name = min(name, name.replace(task.node_id, nodes[task.node_id]), key=len)
        row = _row(task, no_trunc, task.id in given_up)
        # Only tables show the restart states; scripts get Swarm's state names.
        if table and is_to_restart(task):
            row["DesiredState"] = "Restart"
            if awaits_restart(task):
                row["CurrentState"] = _restarting(task)
        row["Name"] = f"{_EARLIER}{name}" if table and name == above else name
        row["Node"] = task.node_id if no_resolve else nodes.get(task.node_id, task.node_id)
        row["Why"] = with_task_names(row["Why"], names)
        rows.append(row)
        above = name
    columns = (*COLUMNS, _WHY) if why else COLUMNS
    if compact:
        cells = [[column.header for column in columns], *([row[column.field] for column in columns] for row in rows)]
        echo(*table_lines(cells, optional=("ID", "DESIRED STATE", "IMAGE", "PORTS"), below="ERROR"), exact=True)
        return
    print_rows(columns, rows, form, quiet, more_headers={_WHY.field: _WHY.header})


def _short_error(task: Task) -> str:
    """Shorten an error. For an OOM kill, keep the part that says which memory limit was hit."""
    status, causes = task.status, causes_of(task.status)
    if status.CAUSE_OOM_AT_LIMIT in causes:
        return OOM_AT_LIMIT
    return OOM_ON_NODE if status.CAUSE_OOM_ON_NODE in causes else ellipsis(status.error, _MAX_ERROR)


def _row(task: Task, no_trunc: bool, given_up: bool) -> dict[str, str]:
    status = task.status
    # In a terminal, a long error wraps.
    error = status.error if no_trunc else brief(status.error) if is_for_people() else _short_error(task)
    moment = status.timestamp if status.HasField("timestamp") else task.meta.created_at
    note = " (not ready)" if classify(task) is Phase.UNHEALTHY else " (given up)" if given_up else ""
    if progress := download_progress(status):
        note += f" ({progress})"
    return {
        "ID": short_id(task.id, no_trunc),
        "Image": short_image(task.spec.container.image, no_trunc),
        "DesiredState": capital(short_name(task.desired_state).lower()),
        "CurrentState": f"{capital(short_name(status.state).lower())}{note} {since(moment).lower()}",
        "Error": f'"{error}"' if error else "",
        "Why": task.decisions[-1].text if task.decisions else "",
        "Ports": ",".join(map(_port, status.ports.ports)),
    }


def _restarting(task: Task) -> str:
    """Describe a task that waits for its restart. In a crash loop the wait is longer than the restart delay."""
    left = math.ceil(seconds_until(task.not_before.ToNanoseconds() / 1e9))
    return "Restarting" + (f" in {left}s" if left > 0 else "") + (" (crash loop)" if task.restarts.backoff else "")


def _port(port: PortConfig) -> str:
    return f"{address_text(port)}:{port.published_port}->{port.target_port}/{protocol_word(port)}"
