"""Links to objects that may be gone, or that the user may not open. Such a link is empty, and pages show plain text."""

from functools import cached_property
from urllib.parse import quote

from flota.dashboard.access.rights import Rights
from flota.dashboard.state.cluster import Tables
from flota.specs.access.ownership import STACK
from flota.specs.nodes.node_names import node_name


def segment(name: str) -> str:
    """Escape a name as one URL path segment. Stack names (from labels) and hostnames may contain any character."""
    return quote(name, safe="@")


class Links:
    """The links of one rendering of a page."""

    def __init__(self, tables: Tables, rights: Rights) -> None:
        self._tables = tables
        self._rights = rights

    @cached_property
    def _stacks_of_services(self) -> dict[str, str]:
        annotations = (service.spec.annotations for service in self._tables.services.values())
        return {each.name: each.labels.get(STACK, "") for each in annotations}

    @cached_property
    def _nodes(self) -> set[str]:
        return {*self._tables.nodes, *map(node_name, self._tables.nodes.values())}

    def service(self, name: str) -> str:
        return f"/services/{segment(name)}" if name in self._stacks_of_services else ""

    def logs(self, service: str) -> str:
        stack = self._stacks_of_services.get(service)
        return f"{self.service(service)}/logs" if stack is not None and self._rights.read_logs(stack) else ""

    def node(self, name_or_id: str) -> str:
        return f"/nodes/{segment(name_or_id)}" if name_or_id in self._nodes else ""

    def task(self, id: str) -> str:
        return f"/tasks/{id}" if id in self._tables.tasks else ""
