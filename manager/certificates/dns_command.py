"""Runs the operator's command that publishes a dns-01 challenge. The command must be installed on every manager.

It is called like the programs of lego's `exec` provider, so existing ones work:

    COMMAND present _acme-challenge.example.com. VALUE      returns when the record is served
    COMMAND cleanup _acme-challenge.example.com. VALUE

Its environment variables come from secrets with the label flota.front-door=dns, one NAME=VALUE per line.
"""

import os
from collections.abc import Mapping

from flota.base.processes import programs
from flota.manager.certificates.dns_credentials import masked

# The command's timeout in seconds. DNS providers are slow.
LIMIT = 300.0


async def run(command: str, action: str, record: str, value: str, environment: Mapping[str, str]) -> str:
    """Run the DNS command; return the reason for its failure, or an empty string on success."""
    output = bytearray()
    try:
        async with programs.spawn(
            (command, action, record, value), timeout=LIMIT, stderr=programs.STDOUT, env=os.environ | environment
        ) as child:
            await child.stdout.keep_tail(output)
            status = await child.wait()
    except TimeoutError:
        return f"the DNS command {command} {action} has not ended within {LIMIT:.0f} s"
    except OSError as error:
        return f"the DNS command {command} does not run on this manager: {error.strerror}"
    if not status:
        return ""
    last = next((line for line in reversed(output.decode(errors="replace").splitlines()) if line.strip()), "")
    last = masked(last, environment).strip()[:300]
    return f"the DNS command {command} {action} ended with {status}: {last or 'no output'}"
