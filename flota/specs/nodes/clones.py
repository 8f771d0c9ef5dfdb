"""What a machine says if it runs from a copy of another node's disk (flota/node/clone.py)."""

REMEDY = (
    "to make it a node of its own, change its hostname, restart flota, run flota swarm leave here (the original is "
    "not affected), and join; if the original is gone for good, flota swarm join MANAGER makes this machine that node"
)


def problem(reason: str) -> str:
    """Return the error with which a clone answers every command."""
    return f"this machine is a clone and takes no part in the swarm ({reason}): {REMEDY}"
