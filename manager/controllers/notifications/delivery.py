"""The manager's side of sender.py, which runs as a separate process for each message."""

import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict

from flota.base import programs
from flota.manager.controllers.notifications.decide import Message

_SENDER = (sys.executable, "-P", "-m", "flota.manager.controllers.notifications.sender")
_LIMIT = 60.0
Deliver = Callable[[str, Message], Awaitable[str]]


class NoAnswer(Exception):
    """The sender has not said whether it has succeeded."""


async def deliver(url: str, message: Message) -> str:
    """Why the message was not delivered; empty = it was."""
    try:
        return await _ask({"url": url, **asdict(message)})
    except NoAnswer as error:
        return str(error)


async def url_error(url: str) -> str:
    """What is wrong with the URL; empty = nothing. Nothing is sent. Raises NoAnswer."""
    return await _ask({"url": url})


async def _ask(job: dict[str, str]) -> str:
    try:
        done = await programs.run(_SENDER, timeout=_LIMIT, input=json.dumps(job).encode(), stderr=programs.DEVNULL)
    except TimeoutError:
        raise NoAnswer(f"no answer within {_LIMIT:.0f} s") from None
    except OSError as error:
        raise NoAnswer(f"the sender does not start: {error}") from None
    try:
        return str(json.loads(done.stdout.splitlines()[-1])["error"])
    except (ValueError, LookupError):
        raise NoAnswer(f"the sender ended with status {done.code}") from None
