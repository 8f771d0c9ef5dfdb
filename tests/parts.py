"""Divides the full run into parts by subject. Each test belongs to one part, and a part takes at most 15 minutes."""

from tests.gate import is_within


def _cluster(*folders: str) -> tuple[str, ...]:
    return tuple(f"tests/cluster/{folder}" for folder in folders)


# The folders and files of each part.
TESTS = {
    "unit": ("tests/unit",),
    "simulations": ("tests/simulation",),
    "managers": _cluster("manager", "dispatcher", "failover", "lab", "journeys", "problems"),
    "nodes": _cluster("daemon", "lines"),
    "containers": _cluster("runtime", "worker", "images", "building"),
    "network": _cluster("overlay", "mesh"),
    "proxy": _cluster("reverse_proxy", "releases"),
    "volumes": _cluster("backups", "orchestration"),
    "stacks": _cluster("stacks", "git_sync"),
    "clients": _cluster("dashboard", "docker_api"),
    "upgrades": ("tests/released",),
}
# The parts that are no tests of pytest.
COMMANDS = {
    "checks": ("make", "--keep-going", "lint", "types", "site"),
    "stock": ("make", "stock-test", "STORY=stock"),
    "readme": ("make", "stock-test", "STORY=readme"),
}
NAMES = (*TESTS, *COMMANDS)


def of(test: str) -> set[str]:
    """Return the parts that have this test or file."""
    return {name for name, paths in TESTS.items() if any(is_within(test, path) for path in paths)}
