"""Programs, packet captures and faults for labs with several sites."""

import json

from flota.lab import Lab, LabNode, machine, network


def on_the_wire(lab: Lab, *command: str, input: str = "") -> str:
    return network.inside(machine.find(lab.name)["switch"], ["nft", *command], input)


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
