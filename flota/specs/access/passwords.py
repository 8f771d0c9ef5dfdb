"""Hides the passwords in the options of volumes and log drivers, and restores them in a spec that is written back.

Pure. manager/access/redaction.py decides who sees them.
"""

import re
from collections.abc import Iterable, Iterator, MutableMapping

from flota.specs.logs.log_drivers import ADDRESS_OPTIONS
from flota.v1.specs_pb2 import TaskSpec

MASK = "(hidden)"
type Options = MutableMapping[str, str]

# The one group of each pattern is the password. In mount.cifs(8), two commas stand for one, and a user may be written
# as NAME%PASSWORD.
_IN_MOUNT_OPTIONS = re.compile(r"(?:^|,)\s*(?:(?:pass(?:word|wd)?2?|secret)=|user(?:name)?=[^,%]*%)((?:[^,]|,,)+)")
# A login without a password is a token.
_IN_LOGIN = re.compile(r"^(?:[\w+]+:)?//(?:[^/:@]*:(?!@)|(?=[^/@]*@))(.+)@")
_IN_QUERY = re.compile(r"^https?://[^?]*\?(.+)")
# What follows the colon is no port, so the ? belongs to a password.
_WITH_QUESTION_MARK = re.compile(r"^https?://[^/:@?\[]*:(?!\d+[/?])([^@?]*\?[^@]*)@")
# The query is hidden before other logins, because an @ in it would look like the end of one.
_IN_URL = (_WITH_QUESTION_MARK, _IN_QUERY, _IN_LOGIN)
_PATTERNS = {"o": (_IN_MOUNT_OPTIONS,)} | dict.fromkeys(("device", *ADDRESS_OPTIONS), _IN_URL)
# The options that can have a password.
OPTIONS = frozenset(_PATTERNS)
# The scheme and the login of any typed URL. A password may contain / and @, but a port begins no password.
_TYPED_LOGIN = re.compile(
    r"(?P<scheme>(?:(?:[\w+:.-]*:|[^/:@]*)//+)?+)(?P<login>[^/:\[]*:(?!\d+/).*|[^/]*)@", re.DOTALL
)


def without_login(url: str) -> str:
    """Return a URL, which may be malformed, without its password or token. The name of an SSH user stays."""
    found = _TYPED_LOGIN.match(url)
    if found is None or (found["scheme"] in ("", "ssh://", "sftp://") and ":" not in found["login"]):
        return url
    return found["scheme"] + url[found.end() :]


def passwords_in_url(url: str) -> list[str]:
    """Return the password or token that `without_login` removes, if any."""
    return _IN_LOGIN.findall(url) if without_login(url) != url else []


def passwords_in(option: str, value: str) -> list[str]:
    return [password for pattern in _PATTERNS.get(option, ()) for password in pattern.findall(value)]


def hidden(option: str, value: str) -> str:
    """Return an option's value with MASK in place of each password."""
    for pattern in _PATTERNS.get(option, ()):
        for found in reversed(list(pattern.finditer(value))):
            value = value[: found.start(1)] + MASK + value[found.end(1) :]
    return value


def has_password(options: Options) -> bool:
    return any(passwords_in(option, value) for option, value in options.items())


def has_mask(task: TaskSpec) -> bool:
    return any(MASK in passwords_in(*option) for options in options_of(task) for option in options.items())


def hide(all_options: Iterable[Options]) -> None:
    """Hide the passwords in place."""
    for options in all_options:
        options.update({option: hidden(option, value) for option, value in options.items()})


def hidden_in_text(text: str, all_options: Iterable[Options]) -> str:
    """Return a message with the passwords hidden wherever it quotes the value of one of these options."""
    for options in all_options:
        for option, value in options.items():
            text = text.replace(value, hidden(option, value))
    return text


def options_of(task: TaskSpec) -> list[Options]:
    """Return the options of the task's volumes and log driver."""
    return [options for _, options in _by_owner(task)]


def restore(task: TaskSpec, stored: TaskSpec) -> list[str]:
    """Put the passwords of `stored` back, in place. Returns a description of each option that still has a mask.

    A password returns only to an option whose value is otherwise unchanged, so an edit of a URL cannot redirect it.
    """
    known = {
        (owner, option, hidden(option, value)): value
        for owner, options in _by_owner(stored)
        for option, value in options.items()
    }
    unknown = []
    for owner, options in _by_owner(task):
        for option, value in list(options.items()):
            if MASK not in passwords_in(option, value):
                continue
            if (owner, option, value) in known:
                options[option] = known[owner, option, value]
            else:
                unknown.append(f"option {option} of {owner}")
    return unknown


def _by_owner(task: TaskSpec) -> Iterator[tuple[str, Options]]:
    for mount in task.container.mounts:
        if mount.volume_driver.options:
            yield f"volume {mount.source or mount.target}", mount.volume_driver.options
    if task.log_driver.options:
        yield "the log driver", task.log_driver.options
