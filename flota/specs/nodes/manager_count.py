"""What is wrong with a number of managers. Pure."""


def count_risk(managers: int, nodes: int) -> str:
    """Return the phrase that completes "the swarm has", or "" if the number of managers is a good one."""
    if managers == 1 and nodes > 1:
        return "only one manager: if it fails, nothing can be changed"
    if managers == 2:
        return "two managers: if either fails, nothing can be changed"
    if managers and managers % 2 == 0:
        return f"{managers} managers, which tolerate no more failures than {managers - 1}"
    return ""
