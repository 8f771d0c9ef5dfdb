"""A partition that cuts off the Redis primary's node, and heals one link at a time."""

import re
import time
from datetime import UTC, datetime

from bench.notes import note
from bench.replication.example import Example, StepFailed
from bench.replication.swarm import MANAGERS

# In seconds. A Sentinel hears of a failover within two.
_BETWEEN_LINKS = 6
# A Sentinel with an outdated view demotes the primary after at most 18 seconds.
_WATCH = 20
# Runs beside the primary, as a client on its side of the partition.
_WRITE_UNTIL_REFUSED = "while redis-cli -e set probe 1; do date +%s.%N >/tmp/last-write; sleep 0.1; done"
_PROMOTION = re.compile(r"(\d\d \w+ \d{4} [\d:.]+) \* MASTER MODE enabled")


def cut_off_primary(redis: Example, *, successor_first: bool) -> None:
    """Raises StepFailed if the primary writes beside its successor, or if a second failover follows."""
    swarm = redis.swarm
    former = redis.primary()
    nodes = swarm.nodes_of(redis.service)
    cut_off = nodes.pop(former)
    start = time.time()
    swarm.flota("exec", "--detach", former, "sh", "-c", _WRITE_UNTIL_REFUSED)
    swarm.lab.partition([cut_off], set(swarm.lab.nodes) - {cut_off})
    redis.writes.wait_for_one()

    manager = swarm.lab.nodes[next(node for node in MANAGERS if node != cut_off)]
    (successor,) = (
        member for member in nodes if manager.flota("exec", member, "redis-cli", "role").startswith("master")
    )
    (replica,) = set(nodes) - {successor}
    swarm.lab.heal()
    swarm.lab.partition([cut_off], [nodes[replica if successor_first else successor]])
    time.sleep(_BETWEEN_LINKS)
    swarm.lab.heal()
    time.sleep(_WATCH)
    redis.wait_until_whole()

    promotions = [at for at in _promotions(swarm.flota("service", "logs", redis.service)) if at > start]
    if len(promotions) != 1 or redis.primary() != successor:
        raise StepFailed(f"{len(promotions)} promotions; the primary is {redis.primary()}, and was {successor}")
    margin = promotions[0] - float(swarm.flota("exec", former, "cat", "/tmp/last-write"))
    if margin <= 0:
        raise StepFailed(f"{former} took writes for {-margin:.1f} s beside its successor")
    note(f"{former} took its last write {margin:.1f} s before the promotion of {successor}")


def _promotions(log: str) -> list[float]:
    """Return the times at which a member became the primary."""
    times = (datetime.strptime(text, "%d %b %Y %H:%M:%S.%f").replace(tzinfo=UTC) for text in _PROMOTION.findall(log))
    return [moment.timestamp() for moment in times]
