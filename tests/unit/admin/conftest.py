"""The programs are tested through their commands."""

from tests.unit.cli.conftest import daemon, flota, made_packages, swarm, working

__all__ = ["daemon", "flota", "made_packages", "swarm", "working"]
