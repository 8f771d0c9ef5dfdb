"""Programs, packet captures and faults for labs with several sites."""

import json
from pathlib import Path

from flota.lab import Lab, LabNode, machine, network
from tests.released import disks


def on_the_wire(lab: Lab, *command: str, input: str = "") -> str:
    return network.inside(machine.find(lab.name)["switch"], ["nft", *command], input)


def go_back(lab: Lab, node: str, directory: Path, release: str = "0.1.0") -> Path:
    """Downgrade a node to an earlier release, with the lab's image. Returns that release's environment."""
    earlier, image = disks.release(directory, release), str(directory / "busybox.tar")
    disks.give_own_version(directory)
    lab.nodes["m1"].flota("image", "save", "-o", image, "busybox:latest")
    lab.upgrade(node, earlier)
    lab.nodes[node].flota("image", "load", "-i", image)
    return earlier


def faults(node: LabNode, *command: str) -> str:
    rows = json.loads(node.flota(*command, "--format", "json", check=False))
    return "\n".join(f"{row['what']} → {row['advice']}" for row in rows if row["verdict"] == "failure")


SERVER = ("busybox:latest", "busybox", "httpd", "-f", "-p", "80", "-h", "/bin")
# Exclude doctor's probes of the port, which are one byte long.
WATCH = """table bridge watch {
    counter clear {}
    chain forward {
        type filter hook forward priority 0;
        udp dport 4789 udp length > 9 counter name clear
    }
}"""
