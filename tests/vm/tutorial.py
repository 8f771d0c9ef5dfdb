"""The vm-test scenario that runs docs/getting-started/tutorial.md as written.

Blocks marked `sh` are run line by line, and a line that ends with `# prints: TEXT` must print TEXT. A block that
follows a file name is that file's content. No registry is reachable, so the tutorial's image is built from Debian's
PostgreSQL and busybox.
"""

import re
from pathlib import Path

from tests.vm.adding import expect, with_user
from tests.vm.debian import ROOT, run
from tests.vm.documents import steps
from tests.vm.machines import Machine, Machines, Typing
from tests.vm.one_machine import Terminal, stock_machine

# The part of the official PostgreSQL image's entrypoint that the tutorial needs.
ENTRYPOINT = """
export PGDATA=/var/lib/postgresql/data
[ -e $PGDATA/PG_VERSION ] || { echo "$POSTGRES_PASSWORD" | initdb --no-locale --no-sync --pwfile=/dev/stdin || exit
  echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf; }
exec postgres -c 'listen_addresses=*' -c jit=off
"""
DOCKERFILE = """
FROM storm/postgres
USER 0
RUN mkdir -p -m 700 /var/lib/postgresql/data && chown 999:999 /var/lib/postgresql/data
COPY entrypoint /
USER 999
STOPSIGNAL SIGINT
ENTRYPOINT ["sh", "/entrypoint"]
"""


def write(machine: Machine, path: str, text: str) -> None:
    """Write a file in the machine."""
    machine.inside("sh", "-c", 'mkdir -p "${0%/*}" && printf %s "$1" >"$0"', path, text)


def tutorial(typed: Typing, machines: Machines) -> None:
    """Run every command of the tutorial as a user on a stock machine."""
    ask = "from tests.storm.image import archive; print(archive())"
    images = Path(run("env", "-C", str(ROOT), str(ROOT / ".venv/bin/python"), "-c", ask).split()[-1])
    ann = Terminal(typed.transcript, machines, {images: "/images.tar"})
    first = ann.machine
    first.inside("apt-get", "install", "-qy", "curl")
    for name in ("m2", "m3"):
        machine = stock_machine(machines, name)
        with_user(machine, ann.public_key)
        first.inside("sh", "-c", f"echo {machine.address} {name}.example.com >>/etc/hosts")
    typed.say("\n# docs/getting-started/tutorial.md")
    for name, text in steps((ROOT / "docs/getting-started/tutorial.md").read_text()):
        if name == "compose.yml":
            write(first, "/tmp/image/entrypoint", ENTRYPOINT)
            write(first, "/tmp/image/Dockerfile", DOCKERFILE)
            first.inside("flota", "image", "load", "-i", "/images.tar")
            first.inside("flota", "image", "build", "-t", re.findall(r"image: (\S+)", text)[0], "/tmp/image")
        if name:
            write(first, f"/home/ann/flota/{name}", text)
            continue
        line, _, wanted = text.partition("# prints: ")
        expect(ann(line.strip()), wanted)
