"""The machine-test tests `neighbours` (Docker, ufw and nftables.service next to flota) and `firewalld`.

A machine with that software joins a swarm and follows the advice of `flota doctor`. It must keep serving a published
port across firewall reloads and a planned reboot. The swarm's other machine has none of that software.
"""

from collections.abc import Iterable
from functools import partial

from tests.vm.debian import Transcript, Wrong, debian_tree, package
from tests.vm.machines import IMAGE, INSTALL, SUBNET, Machine, Machines, Typing, reboot, runs

PACKAGES = ("docker.io", "iptables", "ufw")
# A common configuration, which forwards only explicitly allowed traffic.
RULES = """#!/usr/sbin/nft -f
flush ruleset
table inet filter {
	chain input { type filter hook input priority filter; policy accept; }
	chain forward { type filter hook forward priority filter; policy drop;
		ct state established,related accept
		iifname "docker0" accept
		oifname "docker0" accept
	}
}
"""
# The timeout in seconds for flota to restore the rules that a reload removed.
SOON = 30
RELOADS = (
    "systemctl reload nftables",
    "ufw reload",
    "systemctl restart docker",
    "systemctl restart systemd-networkd",
    "systemctl reload nftables",
)


def neighbours(transcript: Transcript) -> None:
    """Run the test. Raises Wrong."""
    typed = Typing(transcript)
    with Machines([package()]) as machines:
        plain = machines.boot("m1", debian_tree("bookworm"))
        full = machines.boot("n1", debian_tree("neighbours", PACKAGES))
        furnish(typed, machines, full)
        join(typed, plain, full)
        obey_the_doctor(typed, full, "nft 'insert rule inet filter forward", "ufw allow proto udp from ")
        typed(full, "ufw allow 8080/tcp")
        serve(typed, machines, plain, full, RELOADS)
        reboots(typed, machines, plain, full)
        leave(typed, machines, full)


def firewalld(transcript: Transcript) -> None:
    """Run the same test with firewalld. Raises Wrong."""
    typed = Typing(transcript)
    with Machines([package()]) as machines:
        plain = machines.boot("m1", debian_tree("bookworm"))
        full = machines.boot("f1", debian_tree("firewalld", ["firewalld", "netbase"]))
        typed.say("# A machine with firewalld.")
        typed(full, "firewall-cmd --state")
        join(typed, plain, full)
        obey_the_doctor(typed, full, "firewall-cmd --zone=public --add-rich-rule=")
        typed(full, "firewall-cmd --add-port=8080/tcp && firewall-cmd --permanent --add-port=8080/tcp")
        serve(typed, machines, plain, full, ("firewall-cmd --reload", "systemctl restart firewalld"))


def join(typed: Typing, plain: Machine, full: Machine) -> None:
    """Create a swarm of both machines."""
    typed.say("\n# It joins a swarm.")
    typed(plain, f"{INSTALL} swarm init")
    token = typed(plain, "flota swarm join-token -q worker").strip()
    typed(full, f"{INSTALL} swarm join --token {token} {plain.address}")
    for machine in (plain, full):
        machine.inside("sh", "-c", IMAGE.format("flota"))


def furnish(typed: Typing, machines: Machines, machine: Machine) -> None:
    """Set up Docker with a container, ufw, and an administrator's own rules."""
    typed.say("# A machine with Docker, ufw and nftables.service.")
    (machine.tree / "etc/nftables.conf").write_text(RULES)
    typed(machine, "systemctl enable --quiet --now nftables")
    typed(machine, "ufw allow 22/tcp >/dev/null && ufw --force enable")
    typed(machine, "systemctl restart docker && systemctl is-active docker nftables ufw")
    machine.inside("sh", "-c", IMAGE.format("docker"))
    typed(machine, "docker run -d --restart always -p 8090:80 busybox:latest busybox httpd -f -p 80 -h /bin")
    typed.until("Docker's own container answers", partial(docker_answers, machines, machine), SOON)


def obey_the_doctor(typed: Typing, machine: Machine, *expected: str) -> None:
    """Run the commands that `flota doctor` advises for firewalls. Raises Wrong if the advice is not as `expected`."""
    typed.say("\n# What is in the way, and what to do.")
    findings = typed(machine, "flota doctor | grep -A1 -E 'firewall .*(keeps|drop|rules)'").splitlines()
    remedies = [line.partition("→ ")[2] for line in findings if "→ " in line]
    for needed in expected:
        if not any(remedy.startswith(needed) for remedy in remedies):
            raise Wrong(f"flota doctor does not say: {needed}")
    for remedy in remedies:
        command, _, elsewhere = remedy.partition(" (and the same in ")
        typed(machine, command.replace("NODES_SUBNET", f"{SUBNET}.0/24"))
        if elsewhere:
            keep(machine)
    left = typed(machine, "flota doctor | grep -A1 -E 'firewall .*(keeps|drop|rules)'")
    if "→" in left:
        raise Wrong("what flota doctor says does not help")


def serve(typed: Typing, machines: Machines, plain: Machine, full: Machine, reloads: Iterable[str]) -> None:
    """Check that a service on both machines answers, also after each reload."""
    typed.say("\n# A service with a task on each, asked from outside, which its task there may ask, too.")
    typed(
        plain,
        "flota service create --quiet --name web --replicas 2 --update-order start-first -p 8080:80 "
        "busybox:latest busybox httpd -f -p 80 -h /bin",
    )
    served = partial(is_served, machines, plain, full)
    typed.until("served", served, SOON)
    for line in reloads:
        typed(full, line)
        typed.until("served", served, SOON)
        if line.endswith("docker"):
            typed.until("Docker's own container answers", partial(docker_answers, machines, full), SOON)


def reboots(typed: Typing, machines: Machines, plain: Machine, full: Machine) -> None:
    """Check that a planned reboot loses no request, and that everything works again."""
    typed.say("\n# A planned reboot, and requests come in all the time.")
    with machines.client.asking(typed.transcript, [f"http://{plain.address}:8080/busybox"]):
        reboot(typed, full, plain)
    typed(full, "systemctl is-active docker nftables ufw flota")
    runs(plain, "web", "2/2")
    typed(plain, "flota service scale --detach web=4")
    typed.until("served", partial(is_served, machines, plain, full), SOON)
    typed.until("Docker's own container answers", partial(docker_answers, machines, full), SOON)


def leave(typed: Typing, machines: Machines, machine: Machine) -> None:
    """Check that flota leaves nothing behind in the machine's network and firewalls."""
    typed.say("\n# It leaves the swarm.")
    typed(machine, "flota swarm leave")
    typed(machine, "DEBIAN_FRONTEND=noninteractive apt-get purge -qy flota >/dev/null")
    listed = "{ nft list ruleset 2>/dev/null; ip link; ip -6 rule; }"
    if typed(machine, f"{listed} | grep -iE 'chain flota|table .* flota| fl-|::1' || true"):
        raise Wrong("something of flota's is left")
    typed.until("Docker's own container answers", partial(docker_answers, machines, machine), SOON)


def keep(machine: Machine) -> None:
    """Also write the doctor's nftables rules to the configuration file."""
    accept = "".join(f'\t\t{end}ifname "fl-*" accept\n' for end in "io")
    (machine.tree / "etc/nftables.conf").write_text(
        RULES.replace('\t\tiifname "docker0"', f'{accept}\t\tiifname "docker0"')
    )


def is_served(machines: Machines, plain: Machine, full: Machine) -> bool:
    """Whether the port answers on both machines, and a task on `full` reaches the outside."""
    listed = plain.inside(
        "flota", "service", "ps", "web", "--filter", f"node={full.name}", "--filter", "desired-state=running",
        "--format", "{{.Name}}",
    ).split()  # fmt: skip
    if not listed or not all(machines.client.reaches(f"http://{one.address}:8080/busybox") for one in (plain, full)):
        return False
    # Avoid wget's own timeout option (-T), which crashes Debian's static busybox.
    ask = f"busybox timeout 2 busybox wget -q -O /dev/null http://{machines.client.address}/busybox"
    full.inside("flota", "exec", listed[0], *ask.split())
    return True


def docker_answers(machines: Machines, machine: Machine) -> bool:
    """Whether Docker's container answers."""
    return machines.client.reaches(f"http://{machine.address}:8090/busybox")
