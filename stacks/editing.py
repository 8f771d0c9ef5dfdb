"""Loads a stack's edited Compose source, without the variables and files of the machine that deployed it. Pure.

A service's image, variables and seccomp profile, and the content of a secret or config, keep their deployed values if
their text is unchanged.
Any other use of those files, or of those variables without a newly given value, is refused, and never gets a default.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from flota.specs.images.image_references import ImageReference
from flota.specs.services.hooks import HOOKS
from flota.specs.versions import current, family, full_name
from flota.stacks.compose.files import without_files
from flota.stacks.compose.interpolation import unset_except, variables_in
from flota.stacks.compose.limits import unlimited
from flota.stacks.compose.loading import PROJECT_NAME, Source, documents_of, load
from flota.stacks.compose.reading import read_document
from flota.stacks.compose.tree import Items, Map, SourceLocation
from flota.stacks.errors import ComposeError
from flota.stacks.fields import GENERATE
from flota.stacks.model import Stack, StackState
from flota.stacks.source import HIDDEN, source_of
from flota.stacks.translation.names import IMAGE, check_stack_name, scoped
from flota.stacks.translation.objects import SOURCES
from flota.stacks.translation.protections import profile_path
from flota.stacks.translation.stack import translate
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackRevision, StackSource

FILE = "compose.yml"
_NO_FILES = "a stack that is edited here has no files beside it (content: holds a text; flota stack deploy reads files)"
_WRITE_IT = "write the value under “Variables” or into the file"

# Key path → its values in a text, with one value per document that has the path.
type _Written = dict[tuple[str, ...], list[Any]]


@dataclass(frozen=True)
class Deployed:
    """A stack's newest revision with its source, and its objects. All are empty for a new stack."""

    source: StackSource = field(default_factory=StackSource)
    revision: StackRevision = field(default_factory=StackRevision)
    existing: StackState = field(default_factory=StackState)


def read_edited(name: str, text: str, deployed: Deployed, given: Mapping[str, str] = {}) -> Stack:
    """Translate the edited Compose `text`, with the variables `given`. Slow. Raises ComposeError, BadValue."""
    check_stack_name(name)
    former, files = deployed.source, [Source(FILE, text, _Completer(name, text, deployed, given).complete)]
    with without_files(_NO_FILES):
        project = load(files, former.folder or "/", given, name=name, profiles=former.profiles)
        # Nothing is built here.
        reached = {name: place for name, place in project.unset.items() if name not in project.unset_in_builds}
        if unset := unset_except(reached, variables_in(former.text)):
            why = "; ".join(f"the variable {variable} has no value here" for variable in unset)
            remedy = f"{_WRITE_IT} ($$ is a dollar), or ${{NAME:-}} for an empty one"
            raise ComposeError(f"{why}: {remedy}", FILE, project.unset[unset[0]].line)
        stack = translate(project, name)
    for spec in stack.services:
        if (running := deployed.existing.services.get(spec.annotations.name)) is not None:
            _keep_digest(spec, running.spec)
    stack.source = source_of(files, former.folder, former.profiles, project, stack)
    if stack.source is not None:
        stack.source.variables[:] = sorted(variables_in(text) & {*former.variables, *given})
    return stack


def variables_of(text: str) -> list[str]:
    """Return the variables whose values a Compose text would take from the deploying shell. Slow."""
    names = variables_in(text)
    with suppress(ComposeError):
        for path, values in _written(text).items():
            match path:
                case ("secrets" | "configs", _):
                    names.update(entry["environment"] for entry in values if isinstance(entry.get("environment"), str))
                case ("services", _, "environment", name) if None in values:
                    names.add(name)
                case ("services", _, kind) if kind in HOOKS:
                    names.update(name for hooks in values for name in _passed_to(hooks))
    return sorted(names - {PROJECT_NAME})


def written_image(spec: ServiceSpec) -> str:
    """Return the service's image without the digest that flota pinned. The digest would override an edited tag."""
    image = spec.task.container.image
    tagged = image.partition("@")[0]
    return tagged if _tag(tagged) and "@" not in spec.annotations.labels.get(IMAGE, "") else image


def stale_digest(wanted: str, running: str) -> str:
    """Return an error if `wanted` has a new tag but the running image's digest; otherwise ""."""
    (name, _, digest), (old_name, _, old_digest) = wanted.partition("@"), running.partition("@")
    if digest and digest == old_digest and _tag(name) and _tag(old_name) and _tag(name) != _tag(old_name):
        return f"{name} still has the digest of {old_name}, so the image would not change: remove @{digest[:19]}…"
    return ""


def _tag(image: str) -> str:
    return image.rpartition("/")[2].partition(":")[2]


def _keep_digest(spec: ServiceSpec, running: ServiceSpec) -> None:
    """Keep the running digest unless the image name has changed. Raises ComposeError."""
    wanted, image = spec.task.container.image, running.task.container.image
    if why := stale_digest(wanted, image):
        raise ComposeError(f"service {spec.annotations.name}: {why}", FILE)
    if ImageReference.parse(wanted).tagged() == ImageReference.parse(written_image(running)).tagged():
        spec.task.container.image = image
        if not spec.task.placement.platforms:
            spec.task.placement.platforms.extend(running.task.placement.platforms)


def _entries(tree: Map, section: str) -> Iterator[tuple[str, Map, SourceLocation]]:
    """Yield a section's entries. Skips malformed ones, which the later validation reports."""
    if isinstance(entries := tree.get(section), Map):
        location = SourceLocation(tree.place, ()).of(tree, section)
        yield from ((key, entry, location.of(entries, key)) for key, entry in entries.items() if isinstance(entry, Map))


def _environment(service: Map) -> Map | None:
    """A service's variables as a mapping; None if they are invalid."""
    written = service.get("environment") or Map(service.place)
    if isinstance(written, Map):
        return written
    if not isinstance(written, Items) or not all(isinstance(each, str) for each in written):
        return None
    made = Map(written.place)
    for index, each in enumerate(written):
        name, equals, value = each.partition("=")
        if "$" in name:
            # Variables are substituted in the items of a list, but not in keys.
            return None
        made.put(name, value if equals else None, written.place_of(index))
    return made


@unlimited()
def _written(text: str) -> _Written:
    found: _Written = defaultdict(list)
    for document in documents_of([Source(FILE, text)]) if text else ():
        tree = read_document(document.text, FILE, document.first_line)
        for section in ("secrets", "configs"):
            for key, entry, _ in _entries(tree, section):
                found[section, key].append(entry)
        for key, service, _ in _entries(tree, "services"):
            for word, value in service.items():
                found["services", key, word].append(value)
            for variable, value in (_environment(service) or {}).items():
                found["services", key, "environment", variable].append(value)
    return dict(found)


def _texts(value: object, location: SourceLocation) -> Iterator[tuple[str, SourceLocation]]:
    if isinstance(value, str):
        yield value, location
    elif isinstance(value, Map):
        for key, each in value.items():
            yield from _texts(each, location.of(value, key))
    elif isinstance(value, Items):
        for index, each in enumerate(value):
            yield from _texts(each, location.of(value, index))


def _passed_to(hooks: object) -> Iterator[str]:
    """Yield the hooks' variables without a value, which would come from the deploying shell."""
    for hook in hooks if isinstance(hooks, Items) else ():
        if isinstance(hook, Map):
            yield from (name for name, value in (_environment(hook) or {}).items() if value is None)


def _check_hooks(service: Map, location: SourceLocation, given: Collection[str]) -> None:
    """Refuse hook variables that get no value. Raises ComposeError."""
    for kind in HOOKS:
        for name in _passed_to(service.get(kind)):
            if name not in given:
                location.of(service, kind).fail(_without_value(name))


def _without_value(variable: str) -> str:
    return f"the variable {variable} has no value here: {_WRITE_IT}"


def _literal(value: str) -> str:
    return value.replace("$", "$$")


class _Completer:
    """Puts deployed values into the documents of an edited text, before they are loaded."""

    def __init__(self, name: str, text: str, deployed: Deployed, given: Collection[str]) -> None:
        self._name, self._deployed = name, deployed
        self._given = set(given)
        self._old, self._new = _written(deployed.source.text), _written(text)
        self._specs = {spec.annotations.name: spec for spec in deployed.revision.services}
        # Services to omit, because they stay disabled and use values that are not available in an edit.
        self._left_out = {
            path[1]
            for path, values in self._new.items()
            if path[0] == "services" and self._stays_disabled(path[1]) and self._lack(str(values))
        }

    def complete(self, tree: Map) -> None:
        """Fill in the deployed values in one document. Raises ComposeError."""
        for key, service, location in list(_entries(tree, "services")):
            if key in self._left_out:
                tree["services"].drop(key)
                continue
            self._check_paths(service, location)
            _check_hooks(service, location, self._given)
            if (spec := self._specs.get(scoped(self._name, key))) is not None:
                self._keep_image(key, service, location, spec)
                self._keep_environment(key, service, spec)
                self._keep_profile(key, service, spec)
        for section in ("secrets", "configs"):
            for key, entry, location in _entries(tree, section):
                if section == "secrets" and self._is_generated(key):
                    # Only Docker Compose reads the source, whose value may be hidden or not stored.
                    for source in SOURCES:
                        entry.drop(source)
                self._keep_content(section, key, entry, location)
        for section in (key for key in tree if not key.startswith("x-")):
            for text, location in _texts(tree[section], SourceLocation(tree.place, ()).of(tree, section)):
                is_unbuilt = section == "services" and location.path[2:3] == ("build",)
                if not is_unbuilt and (why := self._lack(text)):
                    location.fail(f"{why}: {'write the value' if HIDDEN in text else _WRITE_IT}")

    def _lack(self, value: object) -> str:
        """Return the reason why a value cannot be resolved in an edit, or "" if it can."""
        text = value if isinstance(value, str) else ""
        if HIDDEN in text:
            return "the hidden content of a secret is kept only while its definition is unchanged"
        lacking = sorted(variables_in(text) & set(self._deployed.source.variables) - self._given)
        return f"the stack was deployed with the variable {lacking[0]}, whose value is not stored" if lacking else ""

    def _needs_deployed(self, value: object) -> bool:
        """Whether only the deployed value can stand for `value`. It must not, if that would ignore a given variable."""
        return bool(self._lack(value)) and self._given.isdisjoint(variables_in(str(value)))

    def _is_unchanged(self, *path: str) -> bool:
        return path in self._old and self._old[path] == self._new.get(path)

    def _is_generated(self, key: str) -> bool:
        settings = [entry[GENERATE] for entry in self._new.get(("secrets", key), ()) if GENERATE in entry]
        return bool(settings) and settings[-1] not in (None, False)

    def _stays_disabled(self, key: str) -> bool:
        return scoped(self._name, key) not in self._specs and self._is_unchanged("services", key, "profiles")

    def _check_paths(self, service: Map, location: SourceLocation) -> None:
        unknown = ("~",) if self._deployed.source.folder else ("~", ".")
        for text, here in _texts(service.get("volumes"), location.of(service, "volumes")):
            if text.startswith(unknown) and (isinstance(here.path[-1], int) or here.path[-1] == "source"):
                here.fail(f"{text!r} starts at a folder that is unknown here: write an absolute path")

    def _keep_image(self, key: str, service: Map, location: SourceLocation, spec: ServiceSpec) -> None:
        image = _literal(spec.annotations.labels.get(IMAGE, ""))
        if "build" in service and ("services", key, "build") in self._old:
            if not self._is_unchanged("services", key, "build"):
                location.of(service, "build").fail("no image is built here: use flota stack deploy --build")
            service.drop("build")
            if not any(("services", key, "image") in written for written in (self._old, self._new)):
                service.put("image", image)
        if self._needs_deployed(service.get("image")) and self._is_unchanged("services", key, "image"):
            service["image"] = image

    def _keep_environment(self, key: str, service: Map, spec: ServiceSpec) -> None:
        if (variables := _environment(service)) is None:
            return
        path = "services", key, "environment"
        lines = (line.partition("=") for line in spec.task.container.env)
        values = {name: _literal(value) if equals else None for name, equals, value in lines}
        for name, value in variables.items():
            if value is None and name in self._given:
                continue
            is_kept = self._is_unchanged(*path, name)
            if (value is None or self._needs_deployed(value)) and is_kept and name in values:
                variables[name] = values[name]
            elif value is None and not is_kept and values.get(name, "") is not None:
                raise ComposeError(_without_value(name), FILE, variables.place_of(name).line)
        # With `extends`, a deployed variable may also have come from the other service.
        is_extending = ("services", key, "extends") in self._old
        if "env_file" in service and self._is_unchanged("services", key, "env_file") and not is_extending:
            for name, value in values.items():
                if (*path, name) not in self._old and (*path, name) not in self._new:
                    variables.put(name, value, service.place_of("env_file"))
            service.drop("env_file")
        if variables:
            service.put("environment", variables)

    def _keep_profile(self, key: str, service: Map, spec: ServiceSpec) -> None:
        options, profile = service.get("security_opt"), spec.task.container.seccomp_profile
        if profile and isinstance(options, Items) and self._is_unchanged("services", key, "security_opt"):
            for index, option in enumerate(map(str, options)):
                if profile_path([option]) is not None:
                    options[index] = _literal(f"seccomp={profile}")

    def _keep_content(self, section: str, key: str, entry: Map, location: SourceLocation) -> None:
        """Make an unchanged secret or config with unknown content an external reference to its deployed version."""
        lacks_variable = "environment" in entry and str(entry["environment"]) not in self._given
        is_unknown = "file" in entry or lacks_variable or self._needs_deployed(entry.get("content"))
        if not is_unknown or entry.get("external") or not self._is_unchanged(section, key):
            return
        name = str(entry.get("name") or scoped(self._name, key)).replace(f"${{{PROJECT_NAME}}}", self._name)
        existing, word = self._deployed.existing, section.removesuffix("s")
        versions = family(name, existing.files(word).values())
        if not versions:
            location.fail(f"its content is not stored, and no {word} is called {name}: use flota stack deploy")
        mounted = existing.mounted(word)
        used = [version for version in versions if full_name(version) in mounted]
        entry.clear()
        entry.put("external", True)
        entry.put("name", full_name(current(used or versions)))
