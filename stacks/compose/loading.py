"""Loads a Compose project: merges the given files, the files they include, and the services they extend, into one tree.

Variables come from the environment, then from `.env` in the project's folder (or the env files given). Relative paths
in the given files resolve against the project's folder. In an included or extended file, they resolve against that
file's folder.
"""

import os.path
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise, starmap
from typing import Any

from flota.base.files import path_checks
from flota.specs.services.hooks import HOOKS
from flota.specs.syntax.mounts import absolute
from flota.stacks.compose.canonical.document import make_canonical
from flota.stacks.compose.canonical.entries import DEPENDENCY_DEFAULTS
from flota.stacks.compose.canonical.simple_values import keeping_variables
from flota.stacks.compose.confidential import Confidential, derived
from flota.stacks.compose.dotenv import layered, read_variables
from flota.stacks.compose.files import is_to_be_read, may_read_files, read_text
from flota.stacks.compose.finalization import Additions, finish, name_built_images
from flota.stacks.compose.interpolation import CutValue, Variables, interpolate, unset_warning
from flota.stacks.compose.invalid_values import collecting_invalid
from flota.stacks.compose.limits import CHARACTERS, DOCUMENTS, count_copy, limited, spend
from flota.stacks.compose.merging import merge
from flota.stacks.compose.reading import read_document
from flota.stacks.compose.swarm_values import DotenvUse
from flota.stacks.compose.tree import Gap, Items, Map, Place, SourceLocation, copy
from flota.stacks.compose.unset_variables import note_gaps, reached
from flota.stacks.compose.validation import validate
from flota.stacks.compose.value_warnings import collecting
from flota.stacks.errors import ComposeError

_SECTIONS = ("services", "networks", "volumes", "secrets", "configs")
# The longest chains of `include` and `extends`.
_MAX_INCLUDES, _MAX_EXTENDS = 20, 100
_LONG_CHAIN = f"the chain of extends has more than {_MAX_EXTENDS} steps"
# `---` at the start of a line is always a document marker, even within a multi-line string.
_MARKER = re.compile(r"^---(?=[ \r]|$)", re.MULTILINE)
_CONTENT = re.compile(r"^(?![#%])[ \r.-]*+[^\n]", re.MULTILINE)
PROJECT_NAME = "COMPOSE_PROJECT_NAME"


@dataclass(frozen=True)
class Source:
    """One input file. `name` identifies it in errors."""

    name: str
    text: str
    # A hook that modifies each document's tree before variables are substituted.
    prepare: Callable[[Map], None] | None = None
    # The line of the file at which `text` begins.
    first_line: int = 1


@dataclass
class Project:
    """A loaded project: one canonical tree, and warnings for the user."""

    tree: Map
    # The variables for secrets and configs with `environment:`.
    environment: dict[str, str]
    # The undefined variables that reach what a deploy applies or selects, and where they are used.
    unset: dict[str, Place] = field(default_factory=dict)
    # A warning for each ignored item.
    passed_over: list[str] = field(default_factory=list)
    # The services that no profile enables, not finalized. Other services may be built from their images.
    disabled: dict[str, Map] = field(default_factory=dict)
    # The folder at which relative paths start.
    folder: str = "."
    # Those of `unset` that only builds use, and the services of those builds.
    unset_in_builds: Mapping[str, set[str]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The name that the files give the project; empty when they give none."""
        return str(self.tree.get("name", ""))

    @property
    def warnings(self) -> list[str]:
        """A warning for each undefined variable, and for each ignored item."""
        return [*starmap(unset_warning, self.unset.items()), *self.passed_over]


def read_source(path: str) -> Source:
    """A file named on the command line. Raises ComposeError."""
    return Source(path, read_text(path))


def documents_of(sources: Iterable[Source]) -> Iterator[Source]:
    """Yield the YAML documents of all files. Later ones override earlier ones. Raises OverLimit."""
    for source in sources:
        text, line = source.text, source.first_line
        spend(CHARACTERS, len(text), Place(source.name))
        starts = [marker.start() for marker in _MARKER.finditer(text)]
        spend(DOCUMENTS, len({0, *starts}), Place(source.name))
        parts = []
        for start, end in pairwise([0, *starts, len(text)]):
            if _CONTENT.search(text, start, end):
                parts.append(replace(source, text=derived(text[start:end], text), first_line=line))
            line += text.count("\n", start, end)
        yield from parts or [source]


def project_folder(path: str) -> str:
    """The folder at which relative paths start, if `path` is the first file ("-": standard input)."""
    return os.path.abspath("." if path == "-" else os.path.dirname(path) or ".")


@limited()
def load(
    sources: Sequence[Source],
    folder: str,
    environment: Mapping[str, str],
    *,
    name: str = "",
    profiles: Sequence[str] = (),
    env_files: Sequence[str] = (),
    with_variables: bool = True,
    building: bool = False,
    additions: Additions | None = None,
    prepare: Callable[[Map], None] | None = None,
) -> Project:
    """Load, merge and finish. With `building`, services that have only `build` get an image name. Raises ComposeError.

    Without `with_variables`, variables are not substituted, and the tree is not finished, as their values are unknown.
    `prepare` replaces `Source.prepare` for all files, also for those that are included or extended.
    """
    loader = _Loader(with_variables, prepare)
    passed_over: list[str] = []
    disabled: dict[str, Map] = {}
    with collecting() as notes:
        values = dict(with_env_files(environment, folder, env_files, unset=loader.unset))
        if name:
            values[PROJECT_NAME] = name
        dotenv = DotenvUse(values, () if env_files else values.keys() - {*environment, PROJECT_NAME})
        sources = [replace(source, prepare=source.prepare or dotenv.inspect) for source in sources]
        try:
            tree = loader.model(sources, folder, values)
            if with_variables:
                dotenv.report(tree)
                enabled = [*profiles, *filter(None, values.get("COMPOSE_PROFILES", "").split(","))]
                written = dict(services) if isinstance(services := tree.get("services"), Map) else {}
                passed_over = finish(tree, values, [profile.strip() for profile in enabled], loader.unset, additions)
                disabled = {key: service for key, service in written.items() if key not in tree["services"]}
                if building and (stack := name or str(tree.get("name", ""))):
                    name_built_images(tree, stack)
        except ComposeError as error:
            raise explained(error, loader.unset) from None
    unset, in_builds = loader.unset, dict[str, set[str]]()
    if with_variables and unset:
        loose = [(gap.unset, "") for gap in loader.loose_gaps if not (name and gap.path == ("name",))]
        unset, in_builds = _first_uses([*loose, *reached(tree, disabled, values)], unset)
    return Project(tree, values, unset, [*notes, *passed_over], disabled, folder, in_builds)


def _first_uses(
    uses: Sequence[tuple[Mapping[str, Place], str]], order: Iterable[str]
) -> tuple[dict[str, Place], dict[str, set[str]]]:
    """Return `Project.unset` and `unset_in_builds` for the results of `reached`."""
    needed: dict[str, Place] = {}
    optional: dict[str, Place] = {}
    for unset, built in reversed(uses):
        (optional if built else needed).update(unset)
    in_builds: dict[str, set[str]] = {}
    for unset, built in uses:
        for name in unset.keys() - needed.keys():
            in_builds.setdefault(name, set()).add(built)
    places = optional | needed
    return {name: places[name] for name in order if name in places}, in_builds


def explained(error: ComposeError, unset: Mapping[str, Place]) -> ComposeError:
    """Add a hint to an error on a line that uses an undefined variable, which may be the cause."""
    here = {name: place for name, place in unset.items() if (place.file, place.line) == (error.file, error.line)}
    missing = [f"one {name}" if isinstance(place, CutValue) else name for name, place in here.items()]
    if not missing:
        return error
    verb = "is" if len(missing) == 1 else "are"
    message = f"{error.message} (of the variables on this line, {', '.join(missing)} {verb} not set)"
    return ComposeError(message, error.file, error.line, error.key, error.missing_path)


@limited()
def with_env_files(
    environment: Mapping[str, str],
    folder: str,
    env_files: Sequence[str],
    asked_at: SourceLocation | None = None,
    unset: dict[str, Place] | None = None,
) -> Mapping[str, str]:
    """Merge the env files (default: .env in `folder`, if it exists) with `environment`, which takes precedence.

    Undefined variables in the files are added to `unset`. Raises ComposeError.
    """
    defaults: dict[str, str | None] = {}
    for path in env_files:
        defaults |= read_variables(read_text(path, asked_at), path, environment, defaults, unset)
    dotenv = os.path.join(folder, ".env")
    if not env_files and may_read_files() and is_to_be_read(dotenv, path_checks.is_file):
        defaults |= read_variables(read_text(dotenv), dotenv, environment, unset=unset)
    defined = {key: value for key, value in defaults.items() if value is not None}
    return layered(environment, defined) if defined else environment


@limited()
def read_filled(source: Source, environment: Mapping[str, str] | None) -> tuple[Map, list[Gap]]:
    """Parse one file and substitute its variables, unless `environment` is None. Also returns the incomplete values.

    Nothing is validated yet. Raises ComposeError.
    """
    tree = read_document(source.text, source.name, source.first_line)
    if source.prepare is not None:
        source.prepare(tree)
    gaps: list[Gap] = []
    if environment is not None:
        own = tree.get("name")
        if isinstance(own, str) and "$" not in own:
            environment = layered(environment, {PROJECT_NAME: own})
        variables = Variables(environment, is_confidential=isinstance(source.text, Confidential))
        interpolate(tree, variables)
        gaps = variables.gaps
    drop_empty_keys(tree)
    return tree, gaps


class _Loader:
    def __init__(self, with_variables: bool, prepare: Callable[[Map], None] | None) -> None:
        self._with_variables = with_variables
        self._prepare = prepare
        # Files that services extend, by path, name in errors, and identity of their variables.
        self._origins: dict[tuple[str, str, int], _Origin] = {}
        # The variables of included files, by their env files or folder, and by the identity of the outer variables.
        # Those are kept too, so that no other object gets their identity.
        self._environments: dict[tuple[tuple[str, ...] | str, int], tuple[Mapping[str, str], object]] = {}
        self._including: list[str] = []
        # Undefined variables, and their first use.
        self.unset: dict[str, Place] = {}
        # Their uses outside of services, networks, volumes, secrets and configs.
        self.loose_gaps: list[Gap] = []

    def model(self, sources: Iterable[Source], folder: str, environment: Mapping[str, str]) -> Map:
        """The given files merged into one tree, with those that they include and extend."""
        tree: Map | None = None
        for source in documents_of(sources):
            file = self._file(source, folder, environment)
            self._include(file, source.name, folder, environment)
            self._extend(file, tree, source.name, folder, environment)
            tree = file if tree is None else merge(tree, file)
        if tree is None:
            raise ComposeError("no Compose file is given")
        _add_defaults(tree, folder)
        return tree

    def _file(self, source: Source, folder: str, environment: Mapping[str, str]) -> Map:
        """Read one file: substitute variables, validate, convert to the canonical form."""
        source = replace(source, prepare=self._prepare or source.prepare)
        tree, gaps = read_filled(source, environment if self._with_variables else None)
        for missing, place in (use for gap in gaps for use in gap.unset.items()):
            self.unset.setdefault(missing, place)
        validate(tree)
        with keeping_variables(not self._with_variables), collecting_invalid() as invalid:
            make_canonical(tree, folder)
        self.loose_gaps += note_gaps(tree, [*gaps, *invalid])
        if isinstance(source.text, Confidential):
            for service in tree.get("services", {}).values():
                for owner in (service, *(hook for kind in HOOKS for hook in service.get(kind, ()))):
                    variables = owner.get("environment", {})
                    variables |= {name: Confidential(value) for name, value in variables.items() if value is not None}
        return tree

    # --- include --------------------------------------------------------------------------------------------------

    def _include(self, tree: Map, shown: str, folder: str, environment: Mapping[str, str]) -> None:
        """Merge the files under `include:`."""
        location = SourceLocation(tree.place, ()).of(tree, "include")
        entries = tree.drop("include") or Items(tree.place)
        written = {section: frozenset(tree.get(section, ())) for section in _SECTIONS}
        for index, entry in enumerate(entries):
            included = self._included(entry, location.of(entries, index), shown, folder, environment)
            self._take_over(tree, included, written)

    def _included(
        self, entry: object, location: SourceLocation, shown: str, folder: str, environment: Mapping[str, str]
    ) -> Map:
        options: Mapping[str, Any] = entry if isinstance(entry, Map) else {"path": entry}
        paths = _listed(options["path"])
        if not paths or not all(paths):
            location.fail("a file's path is needed")
        for path in paths:
            if "://" in path or path.startswith("git@"):
                location.fail(f"{path!r} is not a file: only local files can be included")
        first = absolute(paths[0], folder)
        own = (
            absolute(options["project_directory"], folder) if "project_directory" in options else os.path.dirname(first)
        )
        env_files = [absolute(path, folder) for path in _listed(options.get("env_file", []))]
        if first in self._including:
            chain = " → ".join([*self._including[self._including.index(first) :], first])
            location.fail(f"the files include each other: {chain}")
        if len(self._including) == _MAX_INCLUDES:
            location.fail(f"files are included more than {_MAX_INCLUDES} levels deep")
        self._including.append(first)
        try:
            # A generator, so that each file counts against the limits before the next is read.
            sources = (
                Source(_shown_path(shown, path), read_text(absolute(path, folder), location, _shown_path(shown, path)))
                for path in paths
            )
            key = tuple(env_files) or own, id(environment)
            if key not in self._environments:
                self._environments[key] = with_env_files(environment, own, env_files, location, self.unset), environment
            return self.model(sources, own, self._environments[key][0])
        finally:
            self._including.pop()

    def _take_over(self, tree: Map, included: Map, written: Mapping[str, Collection[str]]) -> None:
        """Add the definitions of an included file. `written` names the including file's own, which take precedence."""
        for section in _SECTIONS:
            for name, value in included.get(section, {}).items():
                own = tree.get(section)
                if own is None:
                    own = Map(tree.place)
                    tree.put(section, own)
                if name in own.resets:
                    continue
                place = included[section].place_of(name)
                if name in written[section]:
                    value = own[name] if name in own.overrides else merge(value, own[name], (section, name))
                    place = own.place_of(name)
                elif name in own and own[name] != value:
                    raise SourceLocation(own.place_of(name), (section, name)).error(
                        f"another included file defines it, too ({place.file}:{place.line}), and says something else"
                    )
                own.put(name, value, place)

    # --- extends --------------------------------------------------------------------------------------------------

    def _extend(self, tree: Map, below: Map | None, shown: str, folder: str, environment: Mapping[str, str]) -> None:
        """Merge each service of a file with the service that it extends. `below` is the tree of earlier files."""
        services = tree.get("services", Map(tree.place))
        origin = _Origin(services, below.get("services", {}) if below is not None else {}, shown, folder, environment)
        for name in services:
            location = SourceLocation(services.place_of(name), ("services", name))
            services[name] = self._extended(origin, name, location, [])

    def _extended(self, origin: _Origin, name: str, location: SourceLocation, chain: list[tuple[str, str]]) -> Map:
        service: Map | None = origin.services.get(name, origin.below.get(name))
        if service is None:
            known = ", ".join([*origin.services, *origin.below]) or "no services"
            location.fail(f"there is no service {name!r} to extend in {origin.shown}; it has {known}")
        if "extends" not in service:
            return service
        here = (origin.shown, name)
        if here in chain:
            location.fail(f"services extend each other: {' → '.join(each for _, each in [*chain, here])}")
        extends = service["extends"]
        at = SourceLocation(service.place_of("extends"), ("services", name, "extends"))
        wanted = extends["service"] if isinstance(extends, Map) else extends
        other = origin
        if isinstance(extends, Map) and extends.get("file"):
            other = self._origin_of(extends["file"], origin, at)
        if len(chain) == _MAX_EXTENDS:
            at.fail(_LONG_CHAIN)
        base = self._extended(other, wanted, at, [*chain, here])
        origin.depths[name] = other.depths.get(wanted, 0) + 1
        if origin.depths[name] > _MAX_EXTENDS:
            at.fail(_LONG_CHAIN)
        count_copy(base, at.place)
        service.drop("extends")
        origin.services[name] = merge(copy(base), service, ("services", name))
        return origin.services[name]

    def _origin_of(self, path: str, origin: _Origin, at: SourceLocation) -> _Origin:
        if "://" in path:
            at.fail(f"{path!r} is not a file: only services of local files can be extended")
        shown, file = _shown_path(origin.shown, path), absolute(path, origin.folder)
        key = file, shown, id(origin.environment)
        if key not in self._origins:
            folder, text = os.path.dirname(file), read_text(file, at, shown)
            spend(CHARACTERS, len(text), Place(shown))
            spend(DOCUMENTS, 1, Place(shown))
            tree = self._file(Source(shown, text), folder, origin.environment)
            self._origins[key] = _Origin(tree.get("services", {}), {}, shown, folder, origin.environment)
        return self._origins[key]


@dataclass(frozen=True)
class _Origin:
    """The files in which services to extend are looked up."""

    # A service is replaced by its result when it has been extended.
    services: dict[str, Map]
    below: Mapping[str, Map]
    shown: str
    folder: str
    environment: Mapping[str, str]
    # The length of each extended service's chain.
    depths: dict[str, int] = field(default_factory=dict)


def _add_defaults(tree: Map, folder: str) -> None:
    """Fill in the defaults of a project whose files are merged. Any earlier, they would replace given values."""
    for service in tree.get("services", {}).values():
        if isinstance(build := service.get("build"), Map):
            build.setdefault("context", absolute(".", folder))
        for dependency in service.get("depends_on", {}).values():
            dependency |= DEPENDENCY_DEFAULTS | dependency


def _listed(value: object) -> list[str]:
    return [str(each) for each in value] if isinstance(value, list) else [str(value)]


def _shown_path(beside: str, path: str) -> str:
    """Return the name to show in errors for the file `path`, which the file `beside` refers to."""
    return (
        path if os.path.isabs(path) or beside == "-" else os.path.normpath(os.path.join(os.path.dirname(beside), path))
    )


# In the _FREE mappings, a key without a value is meaningful and is kept. The _NAMES mappings are keyed by network or
# service names, which are kept too.
_FREE = frozenset({"environment", "labels", "annotations", "sysctls", "options", "driver_opts", "build", "develop"})
_NAMES = frozenset({"networks", "depends_on"})
# In a later file, these keys without a value reset the setting to the image's default.
_OF_IMAGE = ("command", "entrypoint")
# Keys under `deploy` for which Docker treats an empty string as the default.
_DEFAULT_IF_EMPTY = frozenset({"mode", "endpoint_mode", "condition", "failure_action"})
# Docker Compose also takes the words of `restart` as a restart policy's condition.
_RESTART_CONDITIONS = {"always": "any", "unless-stopped": "any", "no": "none"}


def drop_empty_keys(tree: Map) -> None:
    """Remove keys without a value, such as `ports:` with all items commented out."""
    for section in _SECTIONS:
        entries = tree.get(section)
        for entry in entries.values() if isinstance(entries, Map) else ():
            if section == "services" and isinstance(entry, Map):
                entry.resets |= {key for key in _OF_IMAGE if key in entry and entry[key] is None}
                _normalize_choices(entry.get("deploy"))
            _forget(entry)


def _normalize_choices(value: object) -> None:
    if not isinstance(value, Map):
        return
    for key in list(value):
        if key in _DEFAULT_IF_EMPTY and value[key] == "":
            value.drop(key)
        elif key == "condition" and isinstance(value[key], str):
            value[key] = _RESTART_CONDITIONS.get(value[key], value[key])
        elif key == "endpoint_mode" and str(value[key]).lower() in ("vip", "dnsrr"):
            value[key] = value[key].lower()
        elif key in ("restart_policy", "update_config", "rollback_config"):
            _normalize_choices(value[key])


def _forget(value: object) -> None:
    if isinstance(value, Items):
        for each in value:
            _forget(each)
    if not isinstance(value, Map):
        return
    for key in list(value):
        if value[key] is None:
            value.drop(key)
        elif key in _NAMES and isinstance(value[key], Map):
            for each in value[key].values():
                _forget(each)
        elif key not in _FREE and not key.startswith("x-"):
            _forget(value[key])
