"""The stories of vm-test in which machines have nothing but sshd, and no repository is in reach."""

import re
from pathlib import Path

from debian import NEXT, ROOT, Wrong, debian_tree, package, wait
from machines import IMAGE, NODES, SERVICE, Machine, Machines, Typing, asked

COMMANDS = 3
CONTAINERS = ("sh", "-c", "pgrep -x busybox | sort | xargs")
PINNED = "flota service create --quiet --name pinned --constraint node.hostname==w1 --init busybox:latest sleep 1000000"
# Files, mounts, devices, firewall rules and processes of flota. /var/lib/flota itself is a mount of these machines.
LEFT = (
    "{ ls -d /var/lib/flota/* /run/flota /usr/lib/flota /usr/bin/flota 2>/dev/null; grep /flota/ /proc/mounts;"
    " ip -br link | grep ^fl-; nft list tables; ps -eo comm | grep -E 'conmon|flota|wireguard'; }; true"
)


def with_user(machine: Machine, key: str, user: str = "root") -> str:
    """Let the owner of `key` log in as `user`, who may use sudo; returns the destination."""
    if user != "root":
        machine.inside("useradd", "--create-home", "--password", "*", user)
        machine.inside("sh", "-c", f"echo '{user} ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/{user}")
    machine.inside("su", "-", user, "-c", f"mkdir -p -m 700 .ssh && echo '{key.strip()}' > .ssh/authorized_keys")
    return f"{user}@{machine.address}"


def laptop_with_key(machines: Machines, binds: dict[Path, str] | None = None) -> tuple[Machine, str]:
    """A machine with flota's package and the user ann, and her public key."""
    this, file = files_of()
    laptop = machines.boot("laptop", debian_tree("laptop", ["curl"]), this | (binds or {}))
    laptop.inside("sh", "-c", f"apt-get install -qy {file} && systemctl stop flota && useradd --create-home ann")
    laptop.inside("su", "-", "ann", "-c", "mkdir -m 700 .ssh && echo 'StrictHostKeyChecking accept-new' > .ssh/config")
    return laptop, laptop.inside(
        "su", "-", "ann", "-c", "ssh-keygen -qN '' -f .ssh/id_ed25519 -t ed25519; cat .ssh/*.pub"
    )


def expect(printed: str, *parts: str) -> None:
    """Raises Wrong unless all parts were printed."""
    if missing := [part for part in parts if part not in printed]:
        raise Wrong(f"it did not say: {'; '.join(missing)}")


def files_of(version: str = "") -> tuple[dict[Path, str], str]:
    """The mount that shows a package in a machine, and the file's path there."""
    file, folder = package(version), f"/packages/{version or 'this'}"
    file.parent.chmod(0o755)
    return {file.parent: folder}, f"{folder}/{file.name}"


def add(typed: Typing, machines: Machines) -> None:
    """From three bare machines to a service; an upgrade from a file; a machine comes, and two go."""
    later, next_file = files_of(NEXT)
    bookworm, trixie = debian_tree("bookworm"), debian_tree("trixie", suite="trixie")
    laptop, key = laptop_with_key(machines, later)
    all_ = [machines.boot(name, base) for name, base in (("m1", bookworm), ("m2", trixie), ("m3", bookworm))]
    m1, m2, m3 = (with_user(machine, key, user) for machine, user in zip(all_, ("root", "root", "admin"), strict=True))

    def ann(line: str) -> str:
        return typed(laptop, line, user="ann")

    def versions() -> set[str]:
        return set(ann("flota upgrade --check --format '{{.Version}}'").split())

    typed.say("\n# Three machines with sshd, and a laptop with flota. (No registry is in reach: each gets an image.)")
    typed.lines, typed.seconds = 0, 0.0
    ann(f"flota node add --init {m1}")
    ann(f"flota node add --manager {m2} {m3}")
    for machine in all_:
        machine.inside("sh", "-c", IMAGE.format("flota"))
    ann(SERVICE)
    wait("the service answers everywhere", lambda: all(map(machines.client.reaches, asked(*all_))), 60)
    typed.say(f"# {typed.lines} commands, {typed.seconds:.0f} s: the service answers on all three.")
    if typed.lines > COMMANDS or len(re.findall("Ready Active (Leader|Reachable)", ann(NODES))) != len(all_):
        raise Wrong(f"{COMMANDS} commands were to make three managers")

    typed.say("\n# The same again changes nothing.")
    before = [machine.inside(*CONTAINERS) for machine in all_]
    if re.search("installing|joining", ann(f"flota node add --init --manager {m1} {m2} {m3}")):
        raise Wrong("it did something again")

    typed.say("\n# An upgrade from a file; requests come in all the time.")
    with machines.client.asking(typed.transcript, asked(*all_)):
        ann(f"flota upgrade --package {next_file}")
    if versions() != {NEXT} or [machine.inside(*CONTAINERS) for machine in all_] != before:
        raise Wrong(f"every node was to run {NEXT}, with the containers that it had")

    typed.say("\n# A fourth machine is refused while it has a node's name; then it gets the swarm's package.")
    worker = machines.boot("w1", bookworm)
    w1 = with_user(worker, key)
    worker.inside("hostname", "m2")
    expect(ann(f"! flota node add {w1}"), "the swarm has a node m2 already", "no machine was changed")
    worker.inside("sh", "-c", "hostname w1 && test ! -e /var/lib/flota/upgrade")
    expect(ann(f"flota node add {w1}"), f"copying flota {NEXT}", "w1 is a worker, and Ready")

    typed.say("\n# It goes again, and so does the first manager; a volume's data stays.")
    worker.inside("sh", "-c", "flota volume create precious && echo 1 > /var/lib/flota/volumes/precious/_data/file")
    ann(PINNED)
    expect(ann("! flota node rm --uninstall w1"), "no other node may run service pinned", "nothing was changed")
    ann("flota service rm pinned")
    with machines.client.asking(typed.transcript, asked(*all_[1:])):
        expect(ann("flota node rm --uninstall w1"), "keeps the data of volume precious")
        ann("flota node rm --uninstall m1")
    worker.inside("sh", "-ec", "test -s /var/lib/flota/volumes/precious/_data/file; test ! -e /usr/bin/flota")
    if typed(all_[0], LEFT).strip():
        raise Wrong("something of flota is left")
    if sorted(line.split()[0] for line in ann(NODES).splitlines()) != ["m2", "m3"]:
        raise Wrong("m2 and m3 were to be left")

    typed.say("\n# Back to the former release, which the nodes have kept.")
    former = package().name.split("_")[1]
    ann(f"flota upgrade --to {former}")
    if versions() != {former}:
        raise Wrong(f"every node was to run {former}")


def vagrant(typed: Typing, machines: Machines) -> None:
    """What `vagrant up` runs on m1, and `vagrant provision` after a change of the sources."""
    (this, this_file), (later, next_file) = files_of(), files_of(NEXT)
    first = machines.boot("m1", debian_tree("bookworm"), this | later | {ROOT / "vagrant": "/vagrant"})
    worker = machines.boot("w1", debian_tree("bookworm"))
    first.inside("sh", "-c", "ssh-keygen -q -t ed25519 -N '' -f /tmp/key")
    key = first.inside("cat", "/tmp/key.pub")
    line = f"/vagrant/swarm.sh /tmp/key {with_user(first, key, 'vagrant')} {with_user(worker, key, 'vagrant')}"
    typed.say("\n# The script of the Vagrantfile, with a package and then with another.")
    expect(typed(first, f"{line} {this_file}"), "w1 is a worker, and Ready")
    typed.say("\n# The worker is made again meanwhile.")
    typed(worker, "flota swarm leave && apt-get purge -qy flota >/dev/null")
    expect(typed(first, f"{line} {next_file}"), "joining", f"All 2 nodes run flota {NEXT}")
