"""Change the addresses of a lab's machines, and check that a service still answers."""

from flota.lab import LabNode


def renumber(node: LabNode) -> str:
    """Change a machine's address, as a new DHCP lease would."""
    old = node.address
    network, _, number = old.rpartition(".")
    new = f"{network}.{int(number) + 40}"
    node.exec(["sh", "-c", f"ip address del {old}/24 dev eth0; ip address add {new}/24 dev eth0"])
    return new


def serve(manager: LabNode, on: LabNode) -> str:
    """Start a web server on the node `on`, and return its PID."""
    manager.flota(
        "service", "create", "-q", "--name", "web", "--constraint", f"node.hostname=={on.name}", "-p", "8080:80",
        "busybox", "busybox", "httpd", "-f", "-p", "80", "-h", "/bin",
    )  # fmt: skip
    return server(on)


def server(node: LabNode) -> str:
    return node.exec(["pgrep", "-f", "^busybox httpd"], check=False).stdout


def answers(asker: LabNode, address: str) -> bool:
    asking = ["curl", "-sf", "--noproxy", "*", "-m", "1", "-o", "/dev/null", f"http://{address}:8080/busybox"]
    return asker.exec(asking, check=False).returncode == 0
