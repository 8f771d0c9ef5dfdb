"""Runs the operator's command that writes an ACME server's challenge into DNS (dns-01); each manager needs it.

It is called like the programs of lego's `exec` provider, so existing ones work:

    COMMAND present _acme-challenge.example.com. VALUE      returns when the record is served
    COMMAND cleanup _acme-challenge.example.com. VALUE

Secrets with the label flota.front-door=dns give it environment variables, a NAME=VALUE a line.
"""

import asyncio
import os
import signal
from collections.abc import Mapping
from contextlib import suppress

# Seconds: DNS providers are slow.
LIMIT = 300.0
_MAX_WORDS = 1 << 16


def variables(text: str) -> dict[str, str]:
    """Environment variables from NAME=VALUE lines; other lines are ignored."""
    pairs = (line.partition("=") for line in text.splitlines() if "=" in line and not line.startswith("#"))
    return {name.strip(): value.strip() for name, _, value in pairs if name.strip()}


async def run(command: str, action: str, record: str, value: str, environment: Mapping[str, str]) -> str:
    """Why it failed, "" if it did not."""
    words = (command, action, record, value)
    try:
        process = await asyncio.create_subprocess_exec(
            *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env=os.environ | environment,
            start_new_session=True,
        )
    except OSError as error:
        return f"the DNS command {command} does not run on this manager: {error.strerror}"
    said = b""
    try:
        async with asyncio.timeout(LIMIT):
            assert process.stdout is not None
            while part := await process.stdout.read(_MAX_WORDS):
                said = (said + part)[-_MAX_WORDS:]
            status = await process.wait()
    except TimeoutError:
        return f"the DNS command {command} {action} has not ended within {LIMIT:.0f} s"
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if not status:
        return ""
    last = next((line for line in reversed(said.decode(errors="replace").splitlines()) if line.strip()), "")
    return f"the DNS command {command} {action} ended with {status}: {last.strip()[:300] or 'it said nothing'}"
