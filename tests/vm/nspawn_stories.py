"""`make vm-test`: tests the package on machines with their own systemd (systemd-nspawn, built from Debian packages).

    python -m tests.vm.nspawn_stories [--story STORY] [--transcript build/vm-test.txt]

A story is one test scenario:

    add       three commands on a laptop take three machines with sshd to a running service; the swarm is then upgraded,
              and machines are added and uninstalled
    mishaps   adding, upgrading and removing despite users' roles, bad packages and a leader that loses power
    features  features and security checks on machines that have only the package
    reboots   the leader reboots five machines in turn
    recovery  a power cut during an upgrade, and the loss of the only manager
    tutorial  docs/getting-started/tutorial.md as written
    vagrant   the Vagrantfile's script
    swarm     five commands take three fresh Debian 12 and 13 machines from an apt repository to a running service;
              each machine reboots under requests, then all reboot at once
    upgrade   under requests, three machines with data go from the previous release to this one, back, and on to a next
              one; their unchanged files are deployed in between
    too-old   the command and the package refuse two machines of an earlier release, which are then upgraded at once
    lookups   glibc and musl resolve names through `flota upgrade`, a restart and a stop; ssh.socket keeps its port
    lived-in  a machine with ufw, nginx and a bridge: README's lines, an offline boot, an upgrade from the clone, the
              removal, and the way back
    pip       the package replaces a flota that pip installed

Without --story, all stories run and the Vagrantfile is validated too. Prints each command with its output, and the
transcript gets the same text. Exits with status 1 at the first failed check, and always removes what it has created.
"""

import argparse
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.released.versions import PREVIOUS, TOO_OLD
from tests.vm import adding, features, lived_in, lookups, provisioning_faults, rebooting, recovery, tutorial, upgrading
from tests.vm.debian import (
    ROOT,
    Transcript,
    Wrong,
    debian_tree,
    need,
    package,
    package_index,
    python,
    released_package,
    wait,
    wheel,
)
from tests.vm.machines import IMAGE, INSTALL, NODES, SERVICE, Machine, Machines, Typing, asked, join, reboot, runs

COMMANDS = 5


def swarm(typed: Typing, machines: Machines) -> None:
    """Go from three fresh machines to a running service, then test planned reboots."""
    bookworm, trixie = debian_tree("bookworm"), debian_tree("trixie", suite="trixie")
    all_ = [machines.boot(name, base) for name, base in (("m1", bookworm), ("m2", trixie), ("m3", bookworm))]
    first, *others = all_
    typed.say("\n# Three fresh machines. (They reach no registry: each has an image of Debian's busybox.)")
    typed.lines, typed.seconds = 0, 0.0
    join(typed, first, others)
    lines, seconds = typed.lines, typed.seconds
    for machine in all_:
        machine.inside("sh", "-c", IMAGE.format("flota"))
    typed.lines, typed.seconds = lines, seconds
    typed(first, SERVICE)
    wait("the service answers everywhere", lambda: all(map(machines.client.reaches, asked(*all_))), 20)
    typed.say(f"# {typed.lines} commands, {typed.seconds:.0f} s: the service answers on all three.\n")
    if typed.lines > COMMANDS:
        raise Wrong(f"that was to take {COMMANDS} commands")
    listed = typed(first, "flota node ls")
    if len(re.findall(r"\bReady\b", listed)) != len(all_):
        raise Wrong("not every machine is Ready")
    typed(first, "flota service ps web --format '{{.Name}} {{.Node}} {{.CurrentState}}'")

    typed.say("\n# A restart of the daemon touches no container, and systemd never gives up on it.")
    where = set(first.inside("flota", "service", "ps", "web", "--format", "{{.Node}}").split())
    last = next(machine for machine in reversed(all_) if machine.name in where)
    before = typed(last, "pgrep -x busybox | sort | xargs")
    typed(last, "systemctl restart flota && systemctl is-active flota")
    typed(last, "for i in 1 2 3 4 5 6 7; do systemctl kill --signal=KILL --kill-whom=main flota; sleep 1.5; done")
    wait(
        "the daemon is back",
        lambda: last.inside("flota", "info", "--format", "{{.Swarm.LocalNodeState}}") == "active\n",
        60,
    )
    if typed(last, "pgrep -x busybox | sort | xargs") != before or not before.strip():
        raise Wrong("containers did not survive the restart of the daemon")

    typed.say("\n# Each machine reboots, and requests come in all the time.")
    for machine in all_:
        staying = [other for other in all_ if other is not machine]
        with machines.client.asking(typed.transcript, asked(*staying)):
            reboot(typed, machine, staying[0])
        typed(staying[0], "flota service ps web --filter desired-state=running --format '{{.Name}} {{.Node}}'")

    typed.say("\n# All machines reboot at once.")
    for machine in all_:
        machine.begin_off()
    typed.say(f"  all were off after {max([machine.off() for machine in all_]):.0f} s")
    for machine in all_:
        machine.boot()
    runs(first, "web", "2/2")
    typed(first, "flota service ls")

    typed.say(f"\n# {last.name} is given up: nothing of its containers is left.")
    typed(last, "DEBIAN_FRONTEND=noninteractive apt-get purge -qy flota >/dev/null; pgrep -x conmon | wc -l")
    if last.inside("sh", "-c", "pgrep conmon || true").strip():
        raise Wrong("containers outlived flota")


def too_old(typed: Typing, machines: Machines) -> None:
    """A swarm of the release before the previous one is refused, and keeps serving. Stopped, it is upgraded."""
    binds = {package(): "/new.deb", released_package(PREVIOUS): "/previous.deb"}
    manager, worker = all_ = [machines.boot(name, debian_tree("bookworm"), binds) for name in ("m1", "w1")]
    typed(manager, f"{INSTALL} swarm init")
    token = typed(manager, "flota swarm join-token -q worker").strip()
    typed(worker, f"{INSTALL} swarm join --token {token} {manager.address}")
    for machine in all_:
        machine.inside("sh", "-c", IMAGE.format("flota"))
    typed(manager, SERVICE)
    wait("the service answers everywhere", lambda: all(map(machines.client.reaches, asked(*all_))), 20)
    install = "apt-get install -qqy -o Dpkg::Use-Pty=0 /new.deb"

    def refused(machine: Machine, command: str, words: str) -> str:
        """Return the last printed command."""
        state = ("sh", "-c", "dpkg-query -W -f '${Version} ${Status}' flota; ls /usr/lib/flota; pidof conmon")
        before, printed = machine.inside(*state), typed(machine, f"! {command}")
        if words not in printed or machine.inside(*state) != before:
            raise Wrong(f"{command} was not refused before it changed anything")
        return next(line for line in reversed(printed.splitlines()) if re.match("  (systemctl|git) ", line))

    typed.say("\n# The command and the package refuse; requests come in all the time.")
    manager.inside("dpkg-deb", "--extract", "/new.deb", "/tmp/new")
    new = "/tmp/new/usr/lib/flota/package/bin"
    with machines.client.asking(typed.transcript, asked(*all_)):
        refused(manager, f"{new}/python {new}/flota upgrade", f"cannot run beside w1 ({TOO_OLD}), m1 ({TOO_OLD})")
        refused(worker, install, f"cannot run beside this node's {TOO_OLD}")
        refused(manager, install, f"cannot run beside this node's {TOO_OLD}")
        typed(manager, "apt-get install -qqy /previous.deb >/dev/null")
        wait("both are ready", lambda: manager.inside("sh", "-c", NODES).count("Ready") == len(all_), 60)
        refused(manager, install, f"cannot run beside w1 ({TOO_OLD})")

    typed.say("\n# It is not enough to stop the daemon.")
    typed(worker, "systemctl stop flota")
    stop = refused(worker, install, f"cannot run beside the containers of {TOO_OLD}")

    typed.say("\n# Both stop as the refusal says, and get the package.")
    for machine in all_:
        typed(machine, stop)
    for machine in (worker, manager):
        typed(machine, f"{install} >/dev/null")
    wait("the service answers everywhere", lambda: all(map(machines.client.reaches, asked(*all_))), 120)
    runs(manager, "web", "2/2")
    if TOO_OLD in typed(manager, "flota node ls"):
        raise Wrong("a node was not upgraded")


def pip(typed: Typing, machines: Machines) -> None:
    """Replace a flota that pip installed with the package."""
    binds = {package_index(): "/wheels", wheel(machines.where / "wheel"): "/wheel", ROOT / "vagrant": "/vagrant"}
    binds[machines.where / "repository/pool"] = "/pool"
    binds[python(machines.where / "python")] = "/opt/python"
    machine = machines.boot("p1", debian_tree("bookworm"), binds)
    typed.say("\n# A machine with this version, by pip.")
    typed(machine, "/opt/python/bin/python3.15 -m venv --without-pip /srv/flota")
    typed(machine, "/srv/flota/bin/python $(ls /wheels/pip-*)/pip install -q --no-index -f /wheels /wheel/flota-*.whl")
    typed(machine, "flota setup")
    typed(machine, "flota swarm init >/dev/null")
    machine.inside("sh", "-c", IMAGE.format("flota"))
    typed(machine, SERVICE)
    provision = "/vagrant/provision.sh --deb /pool/flota_*.deb"
    with machines.client.asking(typed.transcript, asked(machine)):
        take_over(typed, machine, "busybox", provision)
    if "installing" in typed(machine, provision):
        raise Wrong("provision.sh did something again")


def take_over(typed: Typing, machine: Machine, program: str, command: str) -> None:
    """Run `command` to replace another installation with the package, and check that the containers keep running."""
    containers = ("sh", "-c", f"pgrep -x {program} | sort | xargs")
    before = machine.inside(*containers)
    typed(machine, command)
    started = machine.inside("systemctl", "show", "--property=ExecStart,ExecStop", "flota", "flota-handover")
    if set(re.findall(r"path=(\S+)", started)) != {"/usr/bin/flota"}:
        raise Wrong(f"the daemon is not the package's\n{started}")
    if machine.inside(*containers) != before:
        raise replaced(machine)


def replaced(machine: Machine) -> Wrong:
    """The failure for containers that did not survive an upgrade, with the managers' reasons and the daemon's log."""
    tasks = machine.inside("flota", "service", "ps", "web", "--no-trunc", "--why")
    return Wrong(f"containers did not survive the upgrade\n{tasks}{machine.journal()}")


def validate(transcript: Transcript) -> None:
    """Validate the Vagrantfile with `vagrant validate`."""
    need({"vagrant": "/usr/bin/vagrant", "vagrant-libvirt": "/usr/share/doc/vagrant-libvirt"})
    transcript.say("$ vagrant validate")
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(ROOT / "vagrant", copy, dirs_exist_ok=True)
        done = subprocess.run(["vagrant", "validate"], cwd=copy, capture_output=True, text=True)
    transcript.say(f"  {(done.stdout + done.stderr).strip()}")
    if done.returncode:
        raise Wrong("the Vagrantfile is not valid")


# The parts of each story, with the package that the repository has when the part begins.
STORIES = {
    "add": [(adding.add, None)],
    "mishaps": [(provisioning_faults.story, None)],
    "features": [(features.features, None)],
    "reboots": [(rebooting.reboots, None)],
    "recovery": [(recovery.recovery, None)],
    "tutorial": [(tutorial.tutorial, None)],
    "vagrant": [(adding.vagrant, None)],
    "swarm": [(swarm, package)],
    "upgrade": [(upgrading.upgrade, released_package)],
    "too-old": [(too_old, partial(released_package, TOO_OLD))],
    "lookups": [(lookups.lookups, None)],
    "lived-in": [(lived_in.lived_in, None)],
    "pip": [(pip, package)],
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--story", choices=STORIES, help="that one alone")
    parser.add_argument("--transcript", type=Path, help="write what is printed to this file too")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    transcript = Transcript(options.transcript)
    try:
        if not options.story:
            validate(transcript)
        print("· making machines' files and flota's package (cached for the next time)", flush=True)
        for story in [options.story] if options.story else STORIES:
            for part, make_package in STORIES[story]:
                with Machines([make_package()] if make_package else []) as machines:
                    part(Typing(transcript), machines)
        transcript.say("\nvm-test: everything is as it should be")
    except Wrong as wrong:
        transcript.say(f"\nvm-test: {wrong}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
