"""A lab whose last machine runs a registry, for the benchmarks that compare how images reach the nodes."""

import json
import shlex

from flota.lab import Lab, layout

REGISTRY_HOST, REGISTRY_PORT = "w3", 5000
REGISTRY = f"{REGISTRY_HOST}:{REGISTRY_PORT}"


def lab_with_registry(name: str, managers: int, daemon: str) -> Lab:
    """Boot the managers, two workers and the registry's machine. Managers and workers run the command `daemon`."""
    storage = {"filesystem": {"rootdirectory": str(layout.disk(name, REGISTRY_HOST) / "registry")}}
    config = {"version": 0.1, "storage": storage, "http": {"addr": f":{REGISTRY_PORT}", "relativeurls": True}}
    # JSON is valid YAML.
    script = f"""
        if [ "$(hostname)" != {REGISTRY_HOST} ]; then {daemon} --insecure-registry {REGISTRY}; fi
        echo {shlex.quote(json.dumps(config))} > /run/registry.yml
        exec docker-registry serve /run/registry.yml
    """
    return Lab.up(name, managers, 3, swarm=False, command=["/bin/sh", "-c", script])
