"""Names the services that keep a volume from failing over to its copy, for `flota upgrade --check`."""

from flota.specs.messages.command_lines import shell_words
from flota.specs.volumes import failover
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import ListServicesRequest
lazy from flota.terminal.session import Session


async def warn_of_blocked_failovers(session: Session) -> None:
    """Judge by the specs alone, because a leader of 0.11.0 does not know the file systems of bind sources."""
    specs = [service.spec for service in (await session.control.ListServices(ListServicesRequest())).services]
    volumes = failover.failover_volumes(specs)
    for spec in sorted(specs, key=lambda one: one.annotations.name):
        if (volume := failover.followed_volume(spec, volumes)) and (claims := failover.host_claims(spec)):
            name, left = spec.annotations.name, ", ".join(map(failover.in_words, claims))
            unless = "" if claims.volumes else ", unless that is on a network file system"
            echo(
                f"flota: warning: volume {volume} does not fail over to its copy, because service {name} also needs "
                f"{left}{unless}; if it can do without, {failover.CREATE_PATH}, and run: "
                f"flota service update --lost-after 15s {shell_words(name)}",
                err=True,
            )
