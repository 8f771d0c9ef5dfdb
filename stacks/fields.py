"""The Compose keys of the settings tables (flota/specs/settings/): their schema, parsing, translation and export."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from flota.specs.limits import MAX_TASKS
from flota.specs.settings.row import Setting
from flota.specs.settings.values import assign, syntax_of, value_of
from flota.specs.volumes.copy_rules import MAX_COPIES
from flota.stacks.compose.canonical import entries, simple_values
from flota.stacks.compose.canonical.simple_values import Reader

EXTENSION = "x-flota"
# The key that makes flota generate a secret's content.
GENERATE = "x-generate"
type Tree = dict[str, Any]


class _Form(NamedTuple):
    """The form of a value in a Compose file. By default, its canonical form is the text of the matching CLI flag."""

    # The name of its definition in schema.json; empty if the value is one of the setting's choices.
    schema: str
    # Converts the value in the file to the canonical form. Defaults to the setting's own parser.
    read: Reader | None = None
    # Convert between the canonical form and the setting's value.
    to_value: Callable[[Any], Any] | None = None
    to_key: Callable[[Any], Any] | None = None


def _number(least: int = 0, *most: int) -> _Form:
    return _Form("count", simple_values.count(least, *most), int, int)


_DURATION = _Form("duration", simple_values.duration)
# Keyed by a setting's `syntax`, or by its `value` if it has no syntax.
_FORMS: Mapping[str, _Form] = {
    "": _Form("flag", simple_values.flag, bool, lambda _: True),
    "ADDRESS": _Form("text_or_texts", simple_values.addresses, list, list),
    "COMMAND": _Form("command", simple_values.words, list, list),
    "COPIES": _number(1, MAX_COPIES),
    "COUNT": _Form("count"),
    "CPUS": _Form("amount", simple_values.unless_empty(simple_values.cpus)),
    "DOMAIN": _Form("text_or_texts", simple_values.search_domains, list, list),
    "DURATION": _DURATION,
    "DURATION|never": _Form("duration"),
    "FLOAT": _Form("amount", simple_values.ratio),
    "INTEGER": _number(),
    "KEY=VALUE": _Form("pairs", simple_values.pairs(), dict, dict),
    "MODE": _Form("count", entries.file_mode),
    "NUMBER": _Form("text"),
    "OPTION": _Form("texts", simple_values.addresses, list, list),
    "PERCENT": _Form("text"),
    "SIZE": _Form("amount", simple_values.size),
    "auto|none|PORTS": _Form("scalar_or_texts", simple_values.awaited_ports),
    "batch size": _number(),
    "command line": _Form("text_or_texts"),
    "duration or never": _DURATION,
    "http target": _Form("text"),
    "on|off": _Form("flag", simple_values.flag, lambda is_on: "on" if is_on else "off", lambda word: word == "on"),
    "optional duration": _DURATION,
    "port or none": _number(1, 65535),
    "process limit": _Form("count", simple_values.count(-1), lambda limit: max(0, limit), int),
    "size or unlimited": _Form("amount", simple_values.size_or_unlimited),
    "task count": _number(0, MAX_TASKS),
}


def _form(setting: Setting) -> _Form:
    if setting.allowed:
        return _number(*setting.allowed)
    if setting.key == "shm_size":
        return _Form("amount", simple_values.or_left_out(simple_values.size))
    if form := _FORMS.get(setting.syntax or setting.value):
        return form
    if setting.repeated:
        return _Form("texts", simple_values.unique_texts, list, list)
    if setting.choices:
        # For keys of the Compose Specification, the choices are checked by schema.json or by the managers.
        return _Form("", simple_values.one_of(setting) if ".x-" in f".{setting.key}" else simple_values.text, str)
    return _Form("string")


def extension_schema(settings: Iterable[Setting]) -> Tree:
    """The JSON schema of each key that the settings have under `x-flota`."""
    return {
        key: {"$ref": f"#/$defs/{name}"} if (name := _form(each).schema) else {"enum": each.choices}
        for each in settings
        if (key := each.key.partition(f"{EXTENSION}.")[2])
    }


def readers(settings: Iterable[Setting], others: Tree) -> Tree:
    """Build the readers for `simple_values.fields`: one for each setting's Compose key, merged with `others`."""
    keyed = (each for each in settings if each.key)
    return merged(
        others, _nested((each, _form(each).read or simple_values.in_syntax(syntax_of(each))) for each in keyed)
    )


def fill(settings: Iterable[Setting], spec: Any, tree: Mapping[str, Any]) -> None:
    """Set the fields of `spec` from the keys of a canonical tree."""
    for setting in settings:
        given = _lookup(tree, setting.key) if setting.key else None
        # If a duration is given as 0s and that is its default, leave the field unset, as earlier releases did. Setting
        # it would change the spec and replace the tasks.
        if given in (None, [], {}) or given == setting.default == "0s":
            continue
        if (value := (_form(setting).to_value or syntax_of(setting).parse)(given)) is not None:
            assign(setting, spec, value)


def keys_of(settings: Iterable[Setting], spec: Any) -> Tree:
    """The canonical keys for the fields of `spec`, without defaults."""
    found = []
    for setting in settings:
        if setting.key and (value := value_of(setting, spec)) is not None:
            show = syntax_of(setting).show
            if not setting.default or show(value) != setting.default:
                found.append((setting, (_form(setting).to_key or show)(value)))
    return _nested(found)


def merged(tree: Tree, other: Tree) -> Tree:
    """The keys of both trees; mappings under the same key are merged too."""
    both = tree.keys() & other.keys()
    return tree | other | {key: merged(tree[key], other[key]) for key in both}


def _lookup(tree: Mapping[str, Any], key: str) -> Any:
    *parents, last = key.split(".")
    for parent in parents:
        tree = tree.get(parent, {})
    return tree.get(last)


def _nested(values: Iterable[tuple[Setting, Any]]) -> Tree:
    tree: Tree = {}
    for setting, value in values:
        *parents, last = setting.key.split(".")
        inner = tree
        for parent in parents:
            inner = inner.setdefault(parent, {})
        inner[last] = value
    return tree
