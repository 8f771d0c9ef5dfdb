"""A real Nomad agent on the machines of a lab, for comparisons with Nomad. No test starts it.

By default, Nomad calls the clouds' metadata addresses, Consul, Vault and its maker's update service. This configuration
turns all of that off, and an agent does not start without it.
"""

import json
from collections.abc import Sequence
from typing import Any

from flota.lab import LabNode

# Both files are in the node's /run.
_AGENT_FILE, _DRIVER_FILE = "nomad.json", "nomad-docker.hcl"
# No registry has the image, so Nomad must not delete it after its last task.
_DRIVER = 'plugin "docker" { config { endpoint = "unix:///run/docker.sock"\n gc { image = false } } }\n'

# Runs in the background, and waits for `start_agent`.
AGENT_COMMAND = (
    f"(until [ -e /run/{_AGENT_FILE} ]; do sleep 0.1; done; "
    f"CHECKPOINT_DISABLE=1 exec nomad agent -config /run/{_AGENT_FILE} -config /run/{_DRIVER_FILE}) &"
)


def configuration(node: LabNode, servers: Sequence[str]) -> dict[str, Any]:
    """Return the configuration of an agent that runs tasks. It is also a server if its address is among `servers`."""
    return {
        "data_dir": str(node.disk / "nomad"),
        "bind_addr": node.address,
        "disable_update_check": True,
        "consul": {"auto_advertise": False, "server_auto_join": False, "client_auto_join": False},
        "server": {
            "enabled": node.address in servers,
            "bootstrap_expect": len(servers),
            "server_join": {"retry_join": list(servers), "retry_interval": "1s"},
            # Swarms spread their tasks. Nomad's default fills one machine first.
            "default_scheduler_config": {"scheduler_algorithm": "spread"},
        },
        "client": {
            "enabled": True,
            "servers": list(servers),
            "network_interface": "eth0",
            # A virtual machine may not report its clock rate.
            "cpu_total_compute": 4000,
            # Other files on the host's disk must not cause garbage collection.
            "gc_disk_usage_threshold": 100,
            "options": {
                # Leaves out the fingerprinters of the clouds, Consul and Vault.
                "fingerprint.allowlist": "arch,cgroup,cpu,host,memory,network,nomad,signal,storage",
                "driver.allowlist": "docker",
            },
        },
    }


def start_agent(node: LabNode, servers: Sequence[str]) -> None:
    """Configure the agent of a node that runs AGENT_COMMAND, which starts it."""
    (node.run_directory / _DRIVER_FILE).write_text(_DRIVER)
    # An agent that read an empty file would start with Nomad's defaults.
    incomplete = node.run_directory / f"{_AGENT_FILE}.part"
    incomplete.write_text(json.dumps(configuration(node, servers)))
    incomplete.rename(node.run_directory / _AGENT_FILE)
