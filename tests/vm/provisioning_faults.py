"""The vm-test scenario that adds, upgrades and removes machines despite role limits, bad packages and leader loss."""

import re
import subprocess
from pathlib import Path

from tests.vm.adding import expect, files_of, laptop_with_key, with_user
from tests.vm.debian import NEXT, Wrong, debian_tree, package, run, wait
from tests.vm.machines import NODES, Machine, Machines, Typing


def bad_packages(folder: Path) -> None:
    """Build two packages: broken.deb fails after it is unpacked, and conflicting.deb would make apt remove wget."""
    tree = folder / "tree"
    folder.mkdir(mode=0o755)
    run("dpkg-deb", "--raw-extract", str(package()), str(tree))
    control = (tree / "DEBIAN/control").read_text()
    (tree / "DEBIAN/postinst").write_text("#!/bin/sh\nexit 1\n")
    for name, more in (("broken", ""), ("conflicting", "\nConflicts: wget")):
        (tree / "DEBIAN/control").write_text(
            re.sub("^Version: .*", rf"\g<0>+{name}{more}", control, flags=re.MULTILINE)
        )
        run("dpkg-deb", "-Zzstd", "-z1", "--build", str(tree), str(folder / f"{name}.deb"))


def while_leader_fails(typed: Typing, laptop: Machine, managers: list[Machine], line: str, cue: str) -> None:
    """Run a command, and power-cycle the leader when it prints `cue`. Raises Wrong unless the command succeeds."""
    as_ann = ("su", "-", "ann", "-c")
    wait(
        "all are Ready",
        lambda: set(re.findall(r"^\S+ (\S+)", laptop.inside(*as_ann, NODES), re.MULTILINE)) == {"Ready"},
        60,
    )
    listed = laptop.inside(*as_ann, NODES)
    [leader] = [one for one in managers if f"{one.name} Ready Active Leader" in listed]
    typed.say(f"laptop$ {line}")
    command = [*laptop.enter(), *as_ann, line]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        for printed in process.stdout or ():
            typed.say(f"  {printed.rstrip()}")
            if cue and cue in printed:
                cue = ""
                leader.cut()
                typed.say(f"  # {leader.name} loses power")
                leader.boot()
    if process.returncode or cue:
        raise Wrong("the command was to outlast the leader")


def story(typed: Typing, machines: Machines) -> None:
    """Run the scenario with three managers, and a worker that is added, upgraded and removed."""
    later, next_file = files_of(NEXT)
    bad_packages(machines.where / "bad")
    laptop, key = laptop_with_key(machines, later | {machines.where / "bad": "/bad"})
    *managers, worker = all_ = [machines.boot(name, debian_tree("bookworm")) for name in ("m1", "m2", "m3", "w1")]
    *first, w1 = (with_user(machine, key) for machine in all_)

    def ann(line: str) -> str:
        return typed(laptop, line, user="ann")

    ann(f"flota node add --init --manager {' '.join(first)}")
    for role in ("operator", "admin"):
        ann(f"flota context add {role} $(flota user invite {role} --role {role})")

    typed.say("\n# Of users with a certificate only an admin adds a machine.")
    expect(ann(f"! flota -c operator node add --package {next_file} {w1}"), "needs the role admin")
    worker.inside("test", "!", "-e", "/var/lib/flota/upgrade")
    typed.say("# The command is killed while apt works, and run again at once.")
    pid = ann(f"flota -c admin node add {w1} >/dev/null 2>&1 & echo $!").strip()
    wait("apt is at work", lambda: bool(worker.inside("pgrep", "-x", "dpkg")), 120)
    laptop.inside("kill", pid)
    while_leader_fails(typed, laptop, managers, f"flota -c admin node add {w1}", "joining")

    typed.say("\n# No package has apt remove another; the way back from one that fails halfway.")
    expect(ann("! flota upgrade --package /bad/conflicting.deb"), "remove is disabled")
    worker.inside("wget", "--version")
    expect(ann("! flota upgrade --package /bad/broken.deb"), "stopped at node w1")
    former = package().name.split("_")[1]
    ann(f"flota upgrade --to {former}")
    expect(
        typed(worker, "dpkg-query --show --showformat='${Version} ${Status}' flota"), f"{former} install ok installed"
    )

    typed.say("\n# The leader fails during an upgrade, and during a removal.")
    while_leader_fails(typed, laptop, managers, f"flota upgrade --package {next_file}", "has the package")
    while_leader_fails(typed, laptop, managers, "flota -c admin node rm --uninstall w1", "draining")
    worker.inside("test", "!", "-e", "/usr/bin/flota")
    if "w1" in ann(NODES):
        raise Wrong("w1 is still a node")
