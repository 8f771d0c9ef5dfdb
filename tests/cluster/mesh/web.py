"""A web server for tasks, and clients that query it."""

import subprocess
import urllib.error
import urllib.request
from pathlib import Path

# Answers with its name, its version and the client's address.
SERVER = (
    "mkdir -p /www/cgi-bin; cd /www/cgi-bin;"
    r' printf "#!/bin/sh\necho\necho \$HOSTNAME \$REMOTE_ADDR\n" > who; chmod +x who;'
    " export HOSTNAME; trap 'exit 0' TERM; httpd -f -p 80 -h /www & wait"
)
PROGRAM = ("busybox:latest", "sh", "-c", SERVER)
HEALTH = (
    *("--health-cmd", "wget -q -O /dev/null http://127.0.0.1/cgi-bin/who"),
    *("--health-interval", "5s", "--health-start-period", "120s", "--health-start-interval", "200ms"),
)


def ask(address: str, port: int = 8080) -> tuple[str, str]:
    """Send a request. Returns the server's name, and the client address that it saw."""
    host = f"[{address}]" if ":" in address else address
    with urllib.request.urlopen(f"http://{host}:{port}/cgi-bin/who", timeout=5) as answer:
        who, seen = answer.read().decode().split()
    return who, seen.strip("[]").removeprefix("::ffff:")


def answers(address: str, port: int = 8080) -> bool:
    try:
        return bool(ask(address, port))
    except OSError:
        return False


def own_address(node: str) -> str:
    """The source address that this machine uses to reach the node at that address."""
    route = subprocess.run(["ip", "-o", "route", "get", node], capture_output=True, text=True, check=True)
    return route.stdout.split(" src ")[1].split()[0]


# Runs the server beside this file with the host's Python. The server stops listening when it is told to stop.
HERE = Path(__file__).parent
STRICT = ("busybox:latest", "/usr/bin/python3", "/srv/server.py", "80")
MOUNTS = tuple(
    part
    for source, target in (("/usr", "/usr"), ("/lib", "/lib"), ("/lib64", "/lib64"), (str(HERE), "/srv"))
    for part in ("--mount", f"type=bind,source={source},target={target},readonly")
)
