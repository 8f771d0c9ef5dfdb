"""Selects the tasks whose logs a subscriber wants. Pure."""

from flota.manager.store import ReadTables
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.rights import check_logs
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.syntax.patterns import Pattern
from flota.specs.task_states import is_terminal
from flota.v1.logs_pb2 import LogOptions, LogSelector, LogStream, SubscribeLogsRequest
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState

# The maximum length of a search text, and the maximum `tail` of a search. A worker keeps `tail` matches per task in
# memory.
MAX_TEXT, MAX_SEARCH_TAIL = 1000, 10_000
# A search may have MAX_TEXTS texts, and MAX_CONTEXT context lines on each side of a match. MAX_TAIL_CONTEXT limits
# `tail` times the context lines per match.
MAX_TEXTS, MAX_CONTEXT, MAX_TAIL_CONTEXT = 20, 1000, 50_000


def limit_to_stacks(selector: LogSelector, caller: Caller, tables: ReadTables) -> None:
    """Limit the selector to the caller's stacks, in place. Raises PermissionDenied.

    Only the nodes still know the stack of a removed service, so they apply the limit to the selector's names.
    """
    selector.only_stacks[:] = sorted(caller.stacks)
    if not caller.stacks:
        return
    tasks = list(filter(None, map(tables.tasks.get, selector.task_ids)))
    services = filter(None, map(tables.services.get, [*selector.service_ids, *(task.service_id for task in tasks)]))
    owners = [service.spec.annotations for service in services]
    owners += [task.service_annotations for task in tasks if tables.services.get(task.service_id) is None]
    for owner in owners:
        check_logs(caller, owner.labels.get(STACK, ""), f"the service {owner.name}")


def check(request: SubscribeLogsRequest, tables: ReadTables) -> None:
    """Raises InvalidArgument, NotFound."""
    selector, options = request.selector, request.options
    name = selector.service_name or selector.stack or selector.task_name
    if name and not options.archived:
        raise InvalidArgument(f"the name {name} selects archived logs: set the option archived, or use an id")
    if not selector.service_ids and not selector.task_ids and not name:
        raise InvalidArgument("no logs are selected: name at least one service or task")
    for service_id in selector.service_ids:
        if tables.services.get(service_id) is None:
            raise NotFound.of("service", service_id)
    for task_id in selector.task_ids:
        if tables.tasks.get(task_id) is None:
            raise NotFound.of("task", task_id)
    if options.HasField("tail") and options.tail < 0:
        raise InvalidArgument.of("tail", options.tail, "a number of lines from 0, or unset for all")
    if options.access:
        if options.archived or options.text:
            raise InvalidArgument("an access log is not archived, and is searched with the option search, not text")
        _check_access(selector, tables)
    if options.text or options.HasField("search"):
        _check_search(options)
    if LogStream.LOG_STREAM_UNSPECIFIED in options.streams:
        raise InvalidArgument.of("stream", "UNSPECIFIED", "allowed are STDOUT and STDERR; none = both")


def _check_search(options: LogOptions) -> None:
    search = options.search
    if options.text and options.HasField("search"):
        raise InvalidArgument("the options text and search exclude each other")
    texts = [options.text] if options.text else list(search.texts)
    if not 1 <= len(texts) <= MAX_TEXTS:
        raise InvalidArgument.of("number of texts", len(texts), f"1 to {MAX_TEXTS} are allowed")
    for text in texts:
        if len(text) > MAX_TEXT:
            raise InvalidArgument.of("length of the text", len(text), f"at most {MAX_TEXT} characters are allowed")
        if not text or "\n" in text:
            raise InvalidArgument.of("text", text, "a text without a newline is needed")
        if search.regex:
            try:
                Pattern(text, ignore_case=options.ignore_case)
            except ValueError as error:
                raise InvalidArgument.of("pattern", text, f"RE2's syntax is needed ({error})") from None
    if (context := max(search.before, search.after)) > MAX_CONTEXT:
        raise InvalidArgument.of("context", context, f"at most {MAX_CONTEXT} lines are allowed")
    if options.tail * (around := search.before + search.after) > MAX_TAIL_CONTEXT:
        allowed = f"with {around} context lines, at most {MAX_TAIL_CONTEXT // around} matches are allowed"
        raise InvalidArgument.of("tail", options.tail, allowed)
    if options.tail > MAX_SEARCH_TAIL:
        raise InvalidArgument.of("tail", options.tail, f"a search allows at most {MAX_SEARCH_TAIL} lines")


def _check_access(selector: LogSelector, tables: ReadTables) -> None:
    if selector.task_ids:
        raise InvalidArgument("an access log is a service's, not a task's")
    for service_id in selector.service_ids:
        service = tables.services.get(service_id)
        if service is not None and not any(route.access_log for route in service.spec.routes):
            name = service.spec.annotations.name
            raise FailedPrecondition(
                f"service {name} has no access log: flota service update --access-log {shell_words(name)}"
            )


class Selection:
    """Matches tasks against a log selector."""

    def __init__(self, selector: LogSelector, options: LogOptions) -> None:
        self.access = options.access
        # Any node may have access logs and archived logs, whatever tasks it has now.
        self.asks_all_nodes = options.access or options.archived
        # If the selector has only a name, only the nodes know whether that name exists.
        has_ids = selector.service_ids or selector.task_ids
        self.sole_name = "" if has_ids else selector.service_name or selector.stack or selector.task_name
        self._services = frozenset(selector.service_ids)
        self._tasks = frozenset(selector.task_ids)

    def takes(self, task: Task) -> bool:
        """Whether the task is selected and has been accepted by its worker."""
        if self.access or (task.service_id not in self._services and task.id not in self._tasks):
            return False
        return bool(task.node_id) and task.status.state >= TaskState.TASK_STATE_ACCEPTED

    def tasks(self, tables: ReadTables) -> list[Task]:
        """Selected tasks that may have logs."""
        return [task for task in self._all(tables) if self.takes(task)]

    def goes_on(self, tables: ReadTables) -> bool:
        """Whether any selected service or task may still write more lines."""
        if any(tables.services.get(service_id) is not None for service_id in self._services):
            return True
        return any(not is_terminal(task) for task in self._all(tables))

    def _all(self, tables: ReadTables) -> list[Task]:
        found = [task for service_id in self._services for task in tables.tasks.by("service", service_id)]
        single = [tables.tasks.get(task_id) for task_id in self._tasks]
        return found + [task for task in single if task is not None and task.service_id not in self._services]
