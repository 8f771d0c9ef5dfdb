"""The source of a revision: the user's Compose files as written, without the content of secrets. Pure.

Variables are never substituted, and no file that the text refers to is added. When in doubt, no source is kept.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence

from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

from flota.specs.access import passwords
from flota.stacks.compose.interpolation import variables_in
from flota.stacks.compose.loading import PROJECT_NAME, Project, Source, documents_of
from flota.stacks.compose.reading import parse_all, read_document
from flota.stacks.errors import ComposeError, one_line
from flota.stacks.model import MAX_SOURCE_BYTES, Stack
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackSource

# The placeholder for a secret's content.
HIDDEN = "(hidden by flota)"
_ONLY_A_VARIABLE = re.compile(r"\$\{\w+\}")
_ANCHOR_AND_TAG = re.compile(r"(?:[&!]\S*\s+)*")
# The text is searched only for secret values of at least this many bytes. Shorter values would match by chance.
_MIN_SEARCHED = 6


def source_of(
    files: Sequence[Source], folder: str, profiles: Sequence[str], project: Project, stack: Stack
) -> StackSource | None:
    """The source of `stack`, which was made from these files. None if it is too large or could reveal a secret."""
    texts = [file.text.replace("\r\n", "\n") for file in files]
    if len(files) > 1:
        texts = [f"# {one_line(file.name)}\n{text.rstrip(' ')}" for file, text in zip(files, texts, strict=True)]
    text = "---\n".join(text if text.endswith("\n") else f"{text}\n" for text in texts)
    if len(text) > MAX_SOURCE_BYTES:
        return None
    try:
        # Parsing is slow, so skip it unless the keys appear literally or an escape sequence could spell them.
        if ("secrets" in text and "content" in text) or "\\" in text:
            text = _with_secrets_hidden(text)
    except ComposeError:
        return None
    if _quotes_a_secret(text, stack) or _quotes_a_login(text, project):
        return None
    enabled = [*profiles, *filter(None, project.environment.get("COMPOSE_PROFILES", "").split(","))]
    variables = sorted((variables_in(text) & project.environment.keys()) - {PROJECT_NAME})
    return StackSource(text=text, folder=folder, profiles=enabled, variables=variables)


def _with_secrets_hidden(text: str) -> str:
    """Replace each secret's inline content with HIDDEN. Raises ComposeError."""
    spans = {
        (content.start_mark.index, content.end_mark.index)
        for document in parse_all(text)
        for secrets in _values(document, "secrets")
        for entry in _values(secrets)
        for content in _values(entry, "content")
        if not _is_harmless(content.value)
    }
    for start, end in sorted(spans, reverse=True):
        text = _with_value(text, start, end, HIDDEN)
    # Check the result with the reader that deploys use.
    for document in documents_of([Source("", text)]):
        secrets = read_document(document.text, "").get("secrets")
        for entry in secrets.values() if isinstance(secrets, dict) else ():
            if isinstance(entry, dict) and not _is_harmless(entry.get("content", "")):
                raise ComposeError("the content of a secret cannot be hidden")
    return text


def with_passwords_hidden(text: str, shown: Iterable[ServiceSpec], confidential: Iterable[passwords.Options]) -> str:
    """Return a source for a user who sees the specs `shown`, in which the options `confidential` were hidden. Slow.

    Volumes and services that are in no spec have their passwords hidden too. Returns "" if a password is also written
    elsewhere, as in a comment.
    """
    visible = b"".join(spec.SerializeToString() for spec in shown)
    masked = {}
    try:
        for option, node in _driver_options(text):
            is_written = not all(map(_is_harmless, passwords.passwords_in(option, node.value)))
            if is_written and node.value.replace("$$", "$").encode(errors="replace") not in visible:
                masked[node.start_mark.index, node.end_mark.index] = passwords.hidden(option, node.value)
    except ComposeError:
        return ""
    for (start, end), value in sorted(masked.items(), reverse=True):
        text = _with_value(text, start, end, value)
    for options in confidential:
        for password in (found for option in options.items() for found in passwords.passwords_in(*option)):
            if len(password) >= _MIN_SEARCHED and password in text and password.encode() not in visible:
                return ""
    return text


def _driver_options(text: str) -> Iterator[tuple[str, ScalarNode]]:
    """Yield the name and value of each option of a volume or a log driver. Raises ComposeError."""
    for document in parse_all(text) if "driver_opts" in text or "logging" in text else ():
        for path in (("volumes", "", "driver_opts"), ("services", "", "logging", "options")):
            nodes = [document]
            for key in path:
                nodes = [value for node in nodes for value in _values(node, key)]
            for option in passwords.OPTIONS:
                values = (value for node in nodes for value in _values(node, option))
                yield from ((option, value) for value in values if isinstance(value, ScalarNode))


def _with_value(text: str, start: int, end: int, value: str) -> str:
    """Replace the scalar between `start` and `end`, but keep its anchor and tag."""
    before = _ANCHOR_AND_TAG.match(text, start, end)
    assert before is not None
    after = start + len(text[start:end].rstrip())
    return text[: before.end()] + json.dumps(value, ensure_ascii=False) + text[after:]


def _is_harmless(content: object) -> bool:
    return isinstance(content, str) and (content in ("", HIDDEN) or bool(_ONLY_A_VARIABLE.fullmatch(content)))


def _values(node: Node, key: str = "") -> Iterator[Node]:
    """The values of a mapping's key, or of all its keys, including those of the mappings that it merges."""
    for name, value in node.value if isinstance(node, MappingNode) else ():
        if name.value == "<<":
            for merged in value.value if isinstance(value, SequenceNode) else [value]:
                yield from _values(merged, key)
        elif key in ("", name.value):
            yield value


def _quotes_a_secret(text: str, stack: Stack) -> bool:
    """Whether the text contains a secret's value, as in a comment or a default. Values in a spec are exempt."""
    written = text.encode(errors="replace")
    values = (secret.data.strip() for secret in stack.secrets)
    quoted = [value for value in values if len(value) >= _MIN_SEARCHED and value in written]
    return any(all(value not in spec.SerializeToString() for spec in stack.services) for value in quoted)


def _quotes_a_login(text: str, project: Project) -> bool:
    """Whether the text contains the password or token in the URL of a build's context."""
    builds = (
        one["build"] for one in (*project.tree["services"].values(), *project.disabled.values()) if "build" in one
    )
    contexts = (url for one in builds for url in (one.get("context", ""), *one.get("additional_contexts", {}).values()))
    return any(f"{password}@" in text for url in contexts for password in passwords.passwords_in_url(url))
