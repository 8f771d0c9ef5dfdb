"""Checks templates in a spec: their syntax, fields and functions. Workers expand them, and know the values."""

import re
from collections.abc import Mapping

from flota.specs.errors import Path, SpecError
from flota.specs.messages.error_texts import shortened

# The fields that workers provide to templates. True marks a map with arbitrary keys.
FIELDS: Mapping[str, Mapping[str, object]] = {
    "Service": {"ID": "", "Name": "", "Labels": True},
    "Node": {"ID": "", "Hostname": "", "Platform": {"OS": "", "Architecture": ""}, "Labels": True},
    "Task": {"ID": "", "Name": "", "Slot": ""},
}

# Additional functions that workers provide in secrets, in configs, and in variables that use a secret.
SECRET_FUNCTIONS = ("secret", "config", "env", "urlencode")
# Matches text that looks like a flota template, including any call with a quoted argument. A mistyped secret reference
# must never be used as a literal password.
_OWN_WORDS = re.compile(rf"\.({'|'.join(FIELDS)})\b|secret|\{{\{{-?\s*\w+\s+[\"'`]", re.IGNORECASE)


def check_template(path: str | Path, field: str, text: str, *, reads_secrets: bool = False) -> None:
    """Validate a text that may contain templates. With `reads_secrets`, it may also call SECRET_FUNCTIONS."""
    if "{{" not in text:
        return
    # Import it only when needed: few specs have templates.
    from flota.templates import Row, Strings, Template, TemplateError

    def sample(fields: object) -> object:
        if isinstance(fields, Mapping):
            return Row({name: sample(each) for name, each in fields.items()})
        return Strings() if fields is True else ""

    try:
        template = Template(text, literal=True)
        template.check_fields(sample(FIELDS))
        template.check_functions(SECRET_FUNCTIONS if reads_secrets else ())
    except TemplateError as error:
        raise SpecError.of(path, field, text, f"it is not a valid template: {shortened(str(error))}") from None


def is_foreign_template(text: str) -> bool:
    """Whether the text seems to be a template for another program, rather than a valid or mistyped flota template."""
    try:
        check_template("", "", text, reads_secrets=True)
    except SpecError:
        return not _OWN_WORDS.search(text, text.index("{{"))
    return False


def escaped(text: str) -> str:
    """Return a template that expands to the text."""
    return text.replace("{{", '{{"{{"}}')
