"""Names the variables to which `docker stack deploy` would give other values. Pure.

That command takes an `env_file` literally, and does not read `.env`. flota reads both as Docker Compose does.
"""

import textwrap
from collections.abc import Iterable, Mapping
from contextlib import suppress

from flota.specs.findings import DIFFERS_FROM_SWARM, Finding, Severity
from flota.stacks.compose.confidential import Confidential
from flota.stacks.compose.dotenv import layered, read_raw
from flota.stacks.compose.interpolation import BadTemplate, Variables, references, signs_in, variables_in
from flota.stacks.compose.limits import SIGNS
from flota.stacks.compose.tree import Items, Map, Place
from flota.stacks.compose.value_warnings import note
from flota.stacks.errors import ComposeError

# Characters of names in one finding. A revision cuts longer findings.
_MAX_LISTED = 250
_SWARM = "`docker stack deploy`"


def compares_with_swarm(finding: str) -> bool:
    """Whether the finding is one of this module. Such a finding is no fault of the file."""
    return Finding.of(finding).code == DIFFERS_FROM_SWARM


def note_interpreted(text: str, path: str, values: Mapping[str, str | None]) -> None:
    """Report the `values` of an env file that differ from its literal text."""
    # A file that Docker cannot decrypt, or refuses, has no other meaning.
    plain = {name: value for name, value in values.items() if not isinstance(value, Confidential)}
    with suppress(ComposeError):
        literal = read_raw(text, path)
        for names in _listed(name for name, value in plain.items() if literal.get(name) not in (None, value)):
            message = f"quotes, $ or comments are interpreted in {names}, unlike with {_SWARM}"
            note(
                Place(path),
                message,
                Severity.NOTE,
                "for literal values, write env_file: [{path: FILE, format: raw}]",
                DIFFERS_FROM_SWARM,
            )


class DotenvUse:
    """Finds out which `names`, whose `values` come from `.env`, change a project."""

    def __init__(self, values: Mapping[str, str], names: Iterable[str]) -> None:
        self._values = values
        self._names = {name for name in names if not isinstance(values[name], Confidential)}
        self._used: dict[str, Place] = {}
        self._compared: set[str] = set()
        self._signs = 0

    def inspect(self, tree: Map) -> None:
        """Inspect a file before its variables are substituted."""
        for key in tree if self._names else ():
            if not key.startswith("x-"):
                self._visit(tree[key], tree.place_of(key))

    def report(self, tree: Map) -> None:
        """Report the variables, including those that the merged `tree` passes on by name."""
        for service in tree.get("services", {}).values():
            for name, value in service.get("environment", {}).items():
                if value is None and name in self._names:
                    self._used.setdefault(name, service.place_of("environment"))
        for names in _listed(self._used):
            text = f".env sets {names}, but {_SWARM} would not read that file"
            remedy = "to ignore it, remove it, or give `stack deploy` the flag --env-file /dev/null"
            note(next(iter(self._used.values())), text, Severity.NOTE, remedy, DIFFERS_FROM_SWARM)

    def _visit(self, value: object, place: Place) -> None:
        if isinstance(value, Map):
            for key, item in value.items():
                self._visit(item, value.place_of(key))
        elif isinstance(value, Items):
            for index, item in enumerate(value):
                self._visit(item, value.place_of(index))
        elif isinstance(value, str) and "$" in value and value not in self._compared:
            self._signs += signs_in(value)
            if self._signs > SIGNS.most:
                return  # The substitution will refuse the project.
            with suppress(BadTemplate):
                for start, end in references(value):
                    self._compare(value[start:end], place)
            self._compared.add(value)

    def _compare(self, reference: str, place: Place) -> None:
        if reference in self._compared:
            return
        self._compared.add(reference)
        for name in (variables_in(reference) & self._names).difference(self._used):
            without = layered({name: None}, self._values)
            # Docker refuses a file whose required variable is not set.
            with suppress(BadTemplate):
                if Variables(without).expand(reference) != Variables(self._values).expand(reference):
                    self._used[name] = place


def _listed(names: Iterable[str]) -> list[str]:
    return [line.rstrip(",") for line in textwrap.wrap(", ".join(sorted(names)), _MAX_LISTED, break_on_hyphens=False)]
