"""The vm-test scenario in which a worker loses power during an upgrade, and then loses its only manager."""

import re
import subprocess

from tests.vm.adding import CONTAINERS, expect, laptop_with_key, with_user
from tests.vm.debian import NEXT, Wrong, debian_tree, wait
from tests.vm.machines import IMAGE, NODES, SERVICE, Machine, Machines, Typing, asked, runs

PACKAGE = "dpkg-query --show --showformat='${Version} ${Status}' flota"


def recovery(typed: Typing, machines: Machines) -> None:
    """Run the scenario with one manager and one worker that runs a service."""
    laptop, key = laptop_with_key(machines)
    manager, worker = (machines.boot(name, debian_tree("bookworm")) for name in ("m1", "w1"))
    typed(laptop, f"flota node add --init {with_user(manager, key)} {with_user(worker, key)}", user="ann")
    worker.inside("sh", "-c", IMAGE.format("flota"))
    typed(laptop, SERVICE.replace("--name", "--constraint node.role==worker --name"), user="ann")
    _power_cut(typed, laptop, worker)
    runs(manager, "web", "2/2")
    _lost_manager(typed, machines, manager, worker)


def _power_cut(typed: Typing, laptop: Machine, worker: Machine) -> None:
    typed.say("\n# The worker loses power while dpkg unpacks the next release.")
    typed(laptop, "uv tool install --quiet git+file:///srv/flota@next", user="ann")
    line = "flota upgrade --timeout 90s"
    typed.say(f"laptop$ {line}")
    command = [*laptop.enter(), "su", "-", "ann", "-c", line]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            unpacked = ("find", "/usr/lib/flota", "-name", "*.dpkg-new", "-print", "-quit")
            wait("dpkg unpacks", lambda: bool(worker.inside(*unpacked)), 300)
            worker.cut()
            worker.boot()
            printed = process.communicate(timeout=300)[0]
        finally:
            process.kill()
    typed.say("  " + printed.strip().replace("\n", "\n  "))
    expect(typed(worker, PACKAGE), "half-installed")
    if not process.returncode or not (again := re.search(r"Go on: *(.*)", printed)):
        raise Wrong("the command was to fail, and to say how to go on")
    expect(typed(laptop, again[1], user="ann"), f"All 2 nodes run flota {NEXT}")
    expect(typed(worker, PACKAGE), f"{NEXT} install ok installed")


def _lost_manager(typed: Typing, machines: Machines, manager: Machine, worker: Machine) -> None:
    typed.say("\n# The manager is lost, and its backup is restored at another address; requests come in all the time.")
    typed(manager, "flota backup create /root/backup")
    spare = machines.boot("m2", debian_tree("bookworm"))
    kept = manager.tree.parent / "flota/upgrade/packages"
    (spare.tree / "root/flota.deb").write_bytes(next(kept.glob("*next*.deb")).read_bytes())
    (spare.tree / "root/backup").write_bytes((manager.tree / "root/backup").read_bytes())
    wait("the service answers", lambda: machines.client.reaches(*asked(worker)), 60)
    before = worker.inside(*CONTAINERS)
    with machines.client.asking(typed.transcript, asked(worker)):
        manager.cut()
        typed(spare, "apt-get install -qy /root/flota.deb >/dev/null 2>&1")
        typed(spare, "flota backup restore /root/backup")
        typed(worker, f"flota swarm join {spare.address}")
        wait("the worker is back", lambda: "w1 Ready Active" in spare.inside("sh", "-c", NODES), 60)
        runs(spare, "web", "2/2")
        typed(spare, NODES)
    if worker.inside(*CONTAINERS) != before or not before.strip():
        raise Wrong("the containers were to keep running")
