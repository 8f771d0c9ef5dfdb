"""The last step of `flota upgrade`: lists the protections that the upgraded swarm has not enabled yet."""

import grpc

from flota.client.errors import ClientError
from flota.client.problems import list_problems
from flota.specs.messages.problems import FIREWALL_BYPASSED_CODE, NO_LEADER_CODE, PROTECTION, no_leader
from flota.terminal.output.screen import echo
from flota.terminal.session import Session


async def print_missing_protections(session: Session) -> None:
    """Print the disabled protections. A failure to list them is only a warning, because the upgrade has succeeded."""
    try:
        problems = await list_problems(session)
    except grpc.aio.AioRpcError, ClientError:
        problems = [no_leader()]
    if any(one.code == NO_LEADER_CODE for one in problems):
        echo("flota: warning: cannot check which protections are still off; run flota status", err=True)
    elif missing := [one for one in problems if one.code.startswith((PROTECTION, FIREWALL_BYPASSED_CODE))]:
        echo("These protections are not switched on yet:")
        for one in missing:
            echo(f"  {one.text}", f"    → {one.fix}")
