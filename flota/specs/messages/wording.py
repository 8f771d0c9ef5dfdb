"""Rewords stored texts for people, in the command line, the dashboard and the leader's messages. Pure.

The stored texts stay as they are, because programs read them through the APIs.
"""

import re

_EXIT = r"(?:task: )?non-zero exit \((\d+)\)(?:: (SIG[A-Z0-9]+))?"
# The leader puts the exit code before a task's error, which may have it too.
_REPEATED_CODE = r"exit code (\d+), (?=[^;,]*non-zero exit \(\1\))"
# Docker's message of a failed update. The update's `failure` names the task and the cause.
_FAILED_TASK = r"(?<=failure or early termination of )task [0-9a-z]+"
# The names that image_ownership.py gives to images.
_BUILT_IMAGE = r"built\.invalid/[0-9a-f]{8}/([\w./-]*\w)(?::(\w+))?(?:@sha256:([0-9a-f]+))?"
_VERSION_LENGTH = 12
# A digest, or else a command, which needs its digests whole.
_DIGEST = rf"(\bflota [^;\n]*)|(sha256:[0-9a-f]{{{_VERSION_LENGTH}}})[0-9a-f]{{{64 - _VERSION_LENGTH}}}"


def readable(text: str) -> str:
    """Reword the task errors and the names of built images in a text, which may also be just an error or a name."""
    if "non-zero exit" in text:
        text = re.sub(_EXIT, _exit, re.sub(_REPEATED_CODE, "", text))
    if "early termination" in text:
        text = re.sub(_FAILED_TASK, "a task", text)
    if "built.invalid/" in text:
        text = re.sub(_BUILT_IMAGE, _built_image, text)
    return text


def brief(text: str) -> str:
    """Like `readable`, and with abbreviated digests. For messages that no program reads."""
    return re.sub(_DIGEST, lambda match: match[1] or match[2], readable(text))


def _exit(match: re.Match[str]) -> str:
    code, signal = match.groups()
    return f"exit code {code} ({signal})" if signal else f"exit code {code}"


def _built_image(match: re.Match[str]) -> str:
    name, tag, digest = match.groups("")
    if name == "project/files":
        return f"project files {(tag or digest)[:_VERSION_LENGTH]}".rstrip()
    return f"{name} (build {digest[:_VERSION_LENGTH]})" if digest else f"{name} (built)"
