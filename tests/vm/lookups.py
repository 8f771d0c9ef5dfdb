"""The scenario `lookups`: tasks resolve names through an upgrade, a restart, a crash and a stop under systemd."""

from collections import Counter
from pathlib import Path

from tests.released.versions import PREVIOUS
from tests.vm.adding import expect
from tests.vm.debian import Wrong, need, package, released_package, run, wait
from tests.vm.machines import Client, Machine, Machines, Typing
from tests.vm.one_machine import stock_machine
from tests.vm.stock_machines import LIMIT

CLIENTS = {"glibc": "/glibc", "musl": "/musl", "glibc-tcp": "RES_OPTIONS=use-vc /glibc"}
NAMES = ("tasks.clients", "outside.example.test")
# Answers every query with one address and a TTL of zero.
NAME_SERVER = f"""
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("{Client.address}", 53))
while True:
    query, client = server.recvfrom(512)
    header, record = map(bytes.fromhex, ("81800001000100000000", "c00c00010001000000000004c0000207"))
    server.sendto(query[:2] + header + query[12 : query.index(0, 12) + 5] + record, client)
"""
IMAGE = """
dpkg-deb --extract /pool/busybox-static_*.deb /tmp/image; cp /clients/* /tmp/image; mkdir /srv/results
tar -C /tmp/image -cf - . | flota image import - clients
"""
# The installation ends long before the worker is back, as on a slow machine or a locked manager.
LATE_WORKER = """
mkdir /run/systemd/system/flota.service.d; cd /run/systemd/system/flota.service.d
printf '%s\\n' [Service] Type=simple ExecStart= 'ExecStart=/bin/sh -c "sleep 30; exec flota daemon"' >late.conf
"""
SSH_SOCKET = """
mkdir /run/systemd/system/ssh.socket.d
printf '%s\\n' [Socket] ListenStream= ListenStream=2222 >/run/systemd/system/ssh.socket.d/port.conf
systemctl daemon-reload; systemctl stop ssh; systemctl restart ssh.socket
"""
STEPS = (
    "flota upgrade --package /new.deb --backup /tmp/backup",
    "rm -r /run/systemd/system/flota.service.d && systemctl daemon-reload && systemctl restart flota",
    "systemctl kill --signal=KILL --kill-whom=main flota",
    "systemctl start flota && systemctl stop flota",
    "systemctl start flota",
)


def lookups(typed: Typing, machines: Machines) -> None:
    """Run the scenario, from the latest release. Raises Wrong."""
    need({"gcc": "/usr/bin/gcc", "libc6-dev": "/usr/include/netdb.h", "musl-tools": "/usr/bin/musl-gcc"})
    (programs := machines.where / "clients").mkdir()
    for library, compiler in (("glibc", "gcc"), ("musl", "musl-gcc")):
        run(compiler, "-static", "-o", f"{programs}/{library}", str(Path(__file__).with_suffix(".c")))
    binds = {programs: "/clients", released_package(PREVIOUS): "/old.deb", package(): "/new.deb"}
    machine = stock_machine(machines, "m1", binds)
    typed(machine, "DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends /old.deb >/dev/null")
    typed(machine, "flota swarm init >/dev/null && flota network create app && flota --version")
    machine.inside("sh", "-ec", IMAGE + LATE_WORKER)
    with machines.client.serving(["python3", "-c", NAME_SERVER]):
        script = " & ".join(f"{line} {' '.join(_names(name))} >>/results/{name}" for name, line in CLIENTS.items())
        options = (
            "--quiet --no-resolve-image --name clients --network app --mount type=bind,src=/srv/results,dst=/results"
        )
        typed(machine, f"flota service create {options} clients busybox sh -c '{script}'")
        machine.inside("sh", "-c", "truncate --size=0 /srv/results/*")
        for line in STEPS:
            typed(machine, line)
            _check_results(typed, machine)
    _check_ssh_socket(typed, machine)


def _names(client: str) -> tuple[str, ...]:
    """NAME_SERVER has no TCP."""
    return NAMES[:1] if client.endswith("tcp") else NAMES


def _check_results(typed: Typing, machine: Machine) -> None:
    """Every client must go on, and must have got the same address for each name throughout."""

    def results(client: str) -> Counter[str]:
        return Counter((machine.tree / "srv/results" / client).read_text().splitlines())

    goals = {client: results(client).total() + 100 for client in CLIENTS}
    wait("the look-ups go on", lambda: all(results(client).total() > goals[client] for client in CLIENTS), LIMIT, 1)
    found = {client: results(client) for client in CLIENTS}
    for client, counts in found.items():
        typed.say(f"  {client}: {dict(counts)}")
    for client, counts in found.items():
        if len(counts) != len(_names(client)) or not all(line[-1].isdecimal() for line in counts):
            raise Wrong(f"look-ups of {client} failed\n{machine.journal()}")


def _check_ssh_socket(typed: Typing, machine: Machine) -> None:
    """SSH keeps a port on which systemd listens for it."""
    machine.inside("sh", "-ec", SSH_SOCKET)
    server = "clients busybox httpd -f -p 2222"
    typed(machine, f"flota service create --quiet --no-resolve-image --name git -p 2222:2222 {server}")
    status = ("sh", "-c", "flota status || true")
    wait("status names the conflict", lambda: "is left to ssh.socket" in machine.inside(*status), LIMIT, 5)
    expect(typed(machine, f"ssh-keyscan -T 60 -t ed25519 -p 2222 {machine.address}"), "ssh-ed25519")
