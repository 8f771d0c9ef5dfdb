"""Validates a file's tree against the schema (schema.json), with errors that name line, key and fix.

The schema checks the structure: known keys, and whether each has a list, a mapping or a scalar. Values are checked
afterwards, in canonical/.
"""

import json
from collections.abc import Iterable, Mapping
from functools import cache
from importlib.resources import files
from itertools import islice
from typing import TYPE_CHECKING, Any

from flota.specs.errors import did_you_mean
from flota.specs.messages.diagnostics import Diagnostic, Wording
from flota.specs.messages.error_reasons import Reason
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.syntax.ports import ALLOW
from flota.stacks.compose.tree import Items, Map, key_path, place_at
from flota.stacks.compose.value_warnings import note
from flota.stacks.errors import ComposeError
from flota.stacks.fields import EXTENSION, extension_schema

if TYPE_CHECKING:
    from jsonschema import Draft202012Validator

_WORDS = {
    "object": "a mapping",
    "array": "a list",
    "string": "a text",
    "number": "a number",
    "integer": "a whole number",
    "boolean": "true or false",
}
_MAX_SHOWN = 40
# Up to this many allowed keys are all listed in an error.
_FEW = 12
_MAX_PROBLEMS = 1000


@cache
def schema() -> Any:
    """The JSON schema of Compose files: schema.json, and the keys of the settings tables under x-flota."""
    whole = json.loads(files(__package__).joinpath("schema.json").read_text(encoding="utf-8"))
    for name, settings in (("extension", SERVICE_SETTINGS), ("mount_extension", MOUNT_SETTINGS)):
        whole["$defs"][name]["properties"] = extension_schema(settings) | whole["$defs"][name]["properties"]
    return whole


@cache
def _validator() -> Draft202012Validator:
    from jsonschema import Draft202012Validator

    return Draft202012Validator(schema())


def validate(tree: Map) -> None:
    """Raise a ComposeError for the first schema violation, in line order."""
    found = problems(tree)
    if found:
        raise found[0]
    _warn_of_misspelt_extension(tree)


def _warn_of_misspelt_extension(tree: Map) -> None:
    """Any `x-` key is valid in a service and its mounts, so a misspelt x-flota gets only a warning."""
    from difflib import get_close_matches

    for service in (tree.get("services") or {}).values():
        if not isinstance(service, Map):
            continue
        mounts = [mount for mount in service.get("volumes") or () if isinstance(mount, Map)]
        for mapping in (service, service.get("deploy"), *mounts, *(mount.get("volume") for mount in mounts)):
            if not isinstance(mapping, Map):
                continue
            for key in mapping:
                if key != EXTENSION and get_close_matches(key.lower(), [EXTENSION], cutoff=0.8):
                    note(mapping.place_of(key), f"{key} is ignored; did you mean {EXTENSION!r}?")


def problems(tree: Map) -> list[ComposeError]:
    """The violations of the schema, by line. The search stops after _MAX_PROBLEMS."""
    violations = (problem for error in _validator().iter_errors(tree) for problem in _explained(tree, error))
    found = [*islice(violations, _MAX_PROBLEMS), *islice(_misspelt_limits(tree), _MAX_PROBLEMS)]
    return sorted(found, key=lambda error: (error.line, error.key, error.message))


def _misspelt_limits(tree: Map) -> Iterable[ComposeError]:
    """Reject misspelt access control keys. Ignoring them like other `x-` keys would leave the service open."""
    services = tree.get("services")
    for name, service in services.items() if isinstance(services, Map) else ():
        if not isinstance(service, Map):
            continue
        ports = service.get("ports")
        places: list[tuple[list[str | int], Any, str]] = [
            ([], service, EXTENSION),
            (["deploy"], service.get("deploy"), EXTENSION),
        ]
        places += [
            (["ports", index], port, ALLOW) for index, port in enumerate(ports if isinstance(ports, Items) else ())
        ]
        for path, mapping, known in places:
            for key, value in mapping.items() if isinstance(mapping, Map) else ():
                if key != known and key.startswith("x-") and _looks_like_limit(key, value):
                    advice = f"a port's clients go into its {ALLOW}, a service's into {EXTENSION}.allow_from"
                    yield _error(tree, ["services", name, *path, key], f"the key would be ignored; {advice}")


def _looks_like_limit(key: str, value: Any) -> bool:
    from difflib import get_close_matches

    words = [key.removeprefix("x-")]
    if isinstance(value, Map) and get_close_matches(key.lower(), [EXTENSION], cutoff=0.8):
        words += value
    known = ("allow", "allow_from", "allow_list")
    return any(
        get_close_matches(word.lower().removeprefix("x-").replace("-", "_"), known, cutoff=0.8) for word in words
    )


def known_keys(*path: str) -> list[str]:
    """Return the keys of a schema definition, such as "service" or "deploy"."""
    return list(schema()["$defs"][path[0]]["properties"])


def _explained(tree: Map, error: Any) -> Iterable[ComposeError]:
    path = list(error.absolute_path)
    if error.validator == "additionalProperties":
        for key in _unknown(error):
            yield _error(tree, [*path, key], _unknown_key(path, key, error))
        return
    if "propertyNames" in error.absolute_schema_path:
        # The error is about a key, so `instance` is that key.
        path.append(error.instance)
    yield _error(tree, path, _message(error))


def _error(tree: Map, path: list[str | int], message: Wording) -> ComposeError:
    place = place_at(tree, path)
    return ComposeError(message, place.file, place.line, key_path(path))


def _unknown(error: Any) -> list[str]:
    known = error.schema.get("properties", {})
    return [key for key in error.instance if key not in known and not key.startswith("x-")]


def _unknown_key(path: list[str | int], key: str, error: Any) -> str:
    known: Mapping[str, Any] = error.schema.get("properties", {})
    value = error.instance[key]
    if not path and isinstance(value, Map) and ("image" in value or "build" in value):
        return "the key is not known at the top of a file; services belong under services:"
    if not path and key in known_keys("service"):
        return "the key is not known at the top of a file; it belongs in a service"
    if len(path) == 2 and path[0] == "services" and key in known_keys("deploy"):
        return f"the key is not known in a service; it belongs under deploy: (deploy.{key})"
    few = f"; known are {', '.join(known)}" if len(known) <= _FEW else ""
    return f"the key is not known here{did_you_mean(key, known) or few}"


def _wrong_type(error: Any) -> Diagnostic:
    needed, value = _types(error.validator_value), error.instance
    text = f"{needed} is needed, not {_shown(value)}"
    if needed.endswith("a list") and isinstance(value, str) and repr(value) in text:
        return Diagnostic(text, Reason.NOT_A_LIST, {"text": repr(value)})
    match list(error.absolute_path):
        case [*_, str(key), int()] if needed == "a text" and isinstance(value, Map):
            return Diagnostic(text, Reason.NOT_A_TEXT, {"kind": key})
    return Diagnostic(text)


def _message(error: Any) -> Wording:
    violated = error.schema if isinstance(error.schema, Mapping) else {}
    match error.validator:
        case "type":
            return _wrong_type(error)
        case "enum":
            allowed = [str(each) for each in error.validator_value]
            hint = did_you_mean(error.instance, allowed) if isinstance(error.instance, str) else ""
            return f"{_shown(error.instance)} is not allowed; one of {', '.join(allowed)} is needed{hint}"
        case "required":
            missing = [key for key in error.validator_value if key not in error.instance]
            return f"{missing[0]}: is missing"
        case "pattern":
            return f"{error.instance!r}: {violated.get('description', f'{error.validator_value} is needed')}"
    return f"{_shown(error.instance)} does not fit ({error.validator})"


def _types(types: str | list[str]) -> str:
    words = [_WORDS[each] for each in ([types] if isinstance(types, str) else types) if each != "null"]
    return " or ".join([", ".join(words[:-1]), words[-1]]) if len(words) > 1 else words[0]


def _shown(value: Any) -> str:
    if value is None:
        return "nothing"
    if isinstance(value, Map | dict):
        return "a mapping"
    if isinstance(value, Items | list):
        return "a list"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        text = value if len(value) <= _MAX_SHOWN else value[: _MAX_SHOWN - 1] + "…"
        return f"the text {text!r}"
    return f"the number {value}"
