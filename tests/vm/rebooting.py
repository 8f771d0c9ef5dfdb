"""The vm-test scenario in which the leader reboots five machines in turn, through their own `systemctl reboot`.

One client sends about 40 requests a second to a published port. As a load balancer would, it skips the machine that is
rebooting, and the next one. The leader's process is killed in each step of a worker and of a manager.
"""

import re
import subprocess

from tests.vm.adding import expect, laptop_with_key, with_user
from tests.vm.debian import Wrong, debian_tree, wait
from tests.vm.machines import IMAGE, NODES, SERVICE, Machine, Machines, Typing, asked, runs

# The machines in reboot order. m1 is last, because the laptop's commands go to it.
NAMES = ("w1", "w2", "m2", "m3", "m1")
# The leader is killed during each reboot step of these machines.
DISTURBED = ("w1", "m2")
DATABASE = (
    "flota service create --quiet --name db --constraint node.hostname==w1 --mount source=db,target=/data --init "
    "busybox:latest sh -c 'echo run >>/data/runs; exec sleep 1000000'"
)
# apt holds its lock while it runs a hook.
SLOW_DPKG = (
    "touch /run/installing; systemd-run --quiet apt-get install -y --reinstall "
    "-o 'DPkg::Pre-Invoke::=while [ -e /run/installing ]; do sleep 1; done' /var/lib/flota/upgrade/packages/*.deb"
)
BOOT_ID = ("cat", "/proc/sys/kernel/random/boot_id")
# The timeout in seconds for each step of a machine's reboot.
TURN = 300


def reboots(typed: Typing, machines: Machines) -> None:
    """Reboot three managers and two workers under continuous requests."""
    laptop, key = laptop_with_key(machines)
    bookworm, trixie = debian_tree("bookworm"), debian_tree("trixie", suite="trixie")
    all_ = [machines.boot(name, trixie if name.endswith("2") else bookworm) for name in NAMES]
    w1, w2, m2, m3, m1 = (with_user(machine, key) for machine in all_)

    def ann(line: str) -> str:
        return typed(laptop, line, user="ann")

    ann(f"flota node add --init --manager {m1} {m2} {m3}")
    ann(f"flota node add {w1} {w2}")
    for machine in all_:
        machine.inside("sh", "-c", f"{IMAGE.format('flota')} && touch /run/reboot-required")
    # Each machine has a task to move.
    ann(SERVICE.replace("--replicas 2", "--replicas 5"))
    ann(DATABASE)
    wait("the service answers everywhere", lambda: all(map(machines.client.reaches, asked(*all_))), 60)
    wait("all report the file", lambda: all_[-1].inside("flota", "node", "ls").count("Required") == len(all_), 60)
    expect(ann("flota node reboot --needed --plan"), "volume db stays on the node", "the quorum holds")

    typed.say("\n# All five are rebooted. Two have to finish an installation first.")
    before = [machine.inside(*BOOT_ID) for machine in all_]
    for name in DISTURBED:
        typed(all_[NAMES.index(name)], SLOW_DPKG)
        plan = ("sh", "-c", f"! flota node reboot --plan {name}")
        wait("the leader knows", lambda plan=plan: "packages are being installed" in all_[-1].inside(*plan), 60)
    _reboot_in_turn(typed, machines, laptop, all_)
    if any(machine.inside(*BOOT_ID) == former for machine, former in zip(all_, before, strict=True)):
        raise Wrong("a machine has not booted")
    runs(all_[-1], "web", "5/5")
    if ann(NODES).count("Ready Active") != len(all_) or "REBOOT" in ann("flota node ls"):
        raise Wrong("every node was to be ready, and to require no reboot")
    if typed(all_[0], "cat /var/lib/flota/volumes/db/_data/runs") != "run\nrun\n":
        raise Wrong("the database was to start once more, with its data")


def _reboot_in_turn(typed: Typing, machines: Machines, laptop: Machine, all_: list[Machine]) -> None:
    line, output = "flota node reboot --needed", machines.where / "output"
    typed.say(f"laptop$ {line}")
    with output.open("w") as file:
        command = subprocess.Popen([*laptop.enter(), "su", "-", "ann", "-c", line], stdout=file, stderr=file)

    def until_said(text: str) -> None:
        wait(f"it says {text}", lambda: command.poll() is not None or text in output.read_text(), TURN)
        expect(output.read_text(), text)

    def kill_leader(machine: Machine, step: str) -> None:
        """Kill the leader's process during `step`. Its daemon restarts it, and its machine keeps serving."""
        until_said(f"{machine.name}: {step}")
        [name] = re.findall(r"^(\w+) .* Leader$", all_[-1].inside("sh", "-c", NODES), re.MULTILINE)
        all_[NAMES.index(name)].inside("sh", "-c", "read pid rest </run/flota/manager.pid; kill -KILL $pid")
        current = re.findall(rf"^{machine.name}: (\w+)", output.read_text(), re.MULTILINE)[-1]
        typed.say(f"  # The leader, {name}, is killed while {machine.name} is in the step {current}.")
        if not step.startswith(current):
            raise Wrong(f"it was to be killed in the step {step}")

    try:
        for number, machine in enumerate(all_):
            is_disturbed = machine.name in DISTURBED
            # Skip the rebooting machine, as a load balancer would. Skip the next one too, because its reboot begins
            # before the command reports that this one is finished.
            with machines.client.asking(typed.transcript, asked(*all_[:number], *all_[number + 2 :])):
                if is_disturbed:
                    kill_leader(machine, f"checking: packages are being installed on {machine.name}")
                    machine.inside("rm", "/run/installing")
                    kill_leader(machine, "moving")
                machine.wait_until_off(TURN)
                if any(other.is_off for other in all_ if other is not machine):
                    raise Wrong(f"another machine is off together with {machine.name}")
                if is_disturbed:
                    kill_leader(machine, "rebooting")
                machine.boot()
                if is_disturbed:
                    kill_leader(machine, "returning")
                until_said(f"{machine.name}: rebooted, and back in service")
        if command.wait(TURN):
            raise Wrong("the command failed")
    finally:
        command.kill()
        command.wait()
        typed.say("  " + output.read_text().strip().replace("\n", "\n  "))
