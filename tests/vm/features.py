"""The vm-test scenario that exercises features and security checks on machines with only the package installed.

Labs cannot cover this: they run flota from the checkout, with all of the host's programs, and without the package's
units and kernel parameters.
"""

import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.vm.adding import PRIVATE, expect, laptop_with_key, with_user
from tests.vm.debian import Wrong, dependencies, minimal_tree, pool_hooks, run, wait
from tests.vm.machines import IMAGE, Machine, Machines, Typing, has_sys_resource, reboot, runs

# The packages of a freshly provisioned server. The scenario itself needs procps and iproute2. For runc, see
# machines.py.
BARE = ("systemd", "systemd-sysv", "dbus", "openssh-server", "sudo", "procps", "iproute2", "runc")
# Lists the services that run or start at boot, except template instances such as those of user sessions.
SERVICES = (
    "{ systemctl list-units --type=service --state=running --plain --no-legend;"
    " systemctl list-unit-files --type=service,socket --state=enabled --no-legend; } | cut -d' ' -f1 | grep -v @"
)
# Like a network card, the interface exists before the daemon starts. A later veth would count as another program's.
SECOND_NETWORK = """[Unit]
Before=flota.service
[Service]
Type=oneshot
ExecStart=sh -e /root/second-network
[Install]
WantedBy=multi-user.target
"""
SERVER = "--init busybox:latest busybox httpd -f -p 80 -h /bin"
REPOSITORY = """
git init -qb main shop && cd shop
printf '%s\\n' 'FROM busybox:latest' 'RUN mkdir /www && echo built >/www/index.html' >Dockerfile
echo 'services: {web: {build: ., init: true, command: busybox httpd -f -h /www, ports: ["8081:80"]}}' >compose.yml
git add . && git -c user.name=ann -c user.email=ann@localhost commit -qm shop
git daemon --detach --export-all --base-path=$HOME >/dev/null 2>&1
"""
# Arguments: SOURCE TARGET [NODE]. Sends a datagram to a closed port of a task. With NODE, sends it to that node in
# VXLAN frames for the first 16 VNIs.
DATAGRAM = """
import socket, struct, sys
source, target = map(socket.inet_aton, sys.argv[1:3])
head = struct.pack("!BBHHHBBH4s4s", 69, 0, 28, 1, 0, 9, 17, 0, source, target)
packet = head[:10] + (-int.from_bytes(head) % 0xFFFF).to_bytes(2) + head[12:] + struct.pack("!HHHH", 4000, 5000, 8, 0)
if not sys.argv[3:]:
    socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW).sendto(packet, (sys.argv[2], 0))
for vni in range(1 << 23, (1 << 23) + 16) if sys.argv[3:] else ():
    frame = struct.pack("!II", 8 << 24, vni << 8) + b"\\2\\x42" + target + b"\\2\\x42" + source + b"\\x08\\0" + packet
    socket.socket(type=socket.SOCK_DGRAM).sendto(frame, (sys.argv[3], 4789))
"""


@dataclass
class MixedDebianSwarm:
    """A manager with Debian 12, a worker with Debian 13, and the laptop from which they were set up."""

    typed: Typing
    machines: Machines
    laptop: Machine
    manager: Machine
    worker: Machine

    def ann(self, line: str) -> str:
        """Run a command as the user ann on the laptop, and record it in the transcript."""
        return self.typed(self.laptop, line, user="ann")

    def create(self, name: str, node: Machine, words: str) -> None:
        """Create a service that is pinned to `node`."""
        self.ann(f"flota service create --quiet --name {name} --constraint node.hostname=={node.name} {words}")

    def prints(self, line: str, text: str) -> None:
        """Wait until the command prints the text on the laptop."""
        wait(f"{line} prints {text}", lambda: text in self.laptop.inside("su", "-", "ann", "-c", line), 90)
        self.typed.say(f"laptop$ {line}\n  {text}")


def bare_tree(suite: str) -> Path:
    """Return a root file system without the package's dependencies, which are available from the apt source /pool."""
    return minimal_tree(f"bare-{suite}", [*BARE, "busybox-static"], suite, pool_hooks(dependencies()))


def set_up(typed: Typing, machines: Machines) -> MixedDebianSwarm:
    """Create a swarm of two machines. The worker has a second network, with IP forwarding off."""
    laptop, key = laptop_with_key(machines)
    manager, worker = both = [machines.boot("m1", bare_tree("bookworm")), machines.boot("w1", bare_tree("trixie"))]
    for machine in both:
        machine.inside("sh", "-c", "echo 'deb [trusted=yes] file:/pool ./' >/etc/apt/sources.list")
        if not has_sys_resource():
            machine.inside("sh", "-c", "echo path-exclude=/usr/bin/crun >/etc/dpkg/dpkg.cfg.d/no-crun")
    worker.inside("sh", "-c", "echo 0 >/proc/sys/net/ipv4/ip_forward")
    before = [set(machine.inside("sh", "-c", SERVICES).split()) for machine in both]
    swarm = MixedDebianSwarm(typed, machines, laptop, manager, worker)
    # `_forged_packets` sends plain VXLAN.
    swarm.ann(f"flota node add --init --no-encrypt-networks {with_user(manager, key)} {with_user(worker, key)}")
    for machine, former in zip(both, before, strict=True):
        changed = sorted(former ^ set(machine.inside("sh", "-c", SERVICES).split()))
        typed.say(f"# New services of {machine.name}: {', '.join(changed)}")
        if changed != ["flota-handover.service", "flota.service"]:
            raise Wrong("the package was to start its own services, and to change no other")
    (worker.tree / "root/second-network").write_text(PRIVATE.replace("sysctl -qw net.ipv4.ip_forward=0", ""))
    (worker.tree / "etc/systemd/system/second-network.service").write_text(SECOND_NETWORK)
    worker.inside("systemctl", "enable", "--now", "second-network")
    run("ip", "-n", machines.client.namespace, "route", "add", "192.168.77.0/24", "via", worker.address)
    manager.inside("sh", "-c", IMAGE.format("flota"))
    return swarm


def networks(swarm: MixedDebianSwarm) -> None:
    """An image from another node, a secret, an encrypted network, names, and a network policy."""
    swarm.ann("flota network create --opt encrypted private && flota network create --subnet 10.77.0.0/24 open")
    swarm.ann("echo hidden | flota secret create word -")
    both = "--network private --network open"
    swarm.create("api", swarm.worker, f"{both} --secret word --health-http 80/busybox {SERVER}")
    swarm.create("friend", swarm.manager, f"--network private {SERVER}")
    swarm.create("other", swarm.manager, f"--network open {SERVER}")
    swarm.prints("flota exec api busybox cat /run/secrets/word", "hidden")
    swarm.create("cache", swarm.worker, f"{both} --allow-from friend:80 {SERVER}")


def one_offs(swarm: MixedDebianSwarm) -> None:
    """One-off commands: in a new task, next to a running task, and through a forwarded port."""
    expect(swarm.ann("flota run api busybox cat /run/secrets/word"), "hidden")
    expect(swarm.ann("flota debug api.1 --image busybox:latest -- busybox ps"), "httpd")
    fetch = "curl -sI --retry 20 --retry-delay 1 --retry-connrefused http://127.0.0.1:8000/busybox"
    expect(swarm.ann(f"flota forward api 8000:80 >/dev/null 2>&1 & {fetch} | head -n 1; kill $!"), "200 OK")


def routes(swarm: MixedDebianSwarm) -> None:
    """HTTPS routes with a password and with an allow list."""
    hashed = swarm.manager.inside("openssl", "passwd", "-apr1", "sesame").strip()
    swarm.ann("flota swarm update --internal-domain corp.test >/dev/null")
    guarded = f"--route 'a.corp.test,port=80,user=ann:{hashed}' --route b.corp.test,port=80,allow=192.0.2.0/24"
    swarm.create("site", swarm.manager, f"{guarded} {SERVER}")
    swarm.prints("flota swarm ca --internal | tee root.pem", "BEGIN CERTIFICATE")


def git(swarm: MixedDebianSwarm) -> None:
    """A stack that a node builds from a repository."""
    swarm.laptop.inside("su", "-", "ann", "-c", REPOSITORY)
    swarm.ann(f"flota stack follow shop --git git://{swarm.laptop.address}/shop | tail -n 1")
    swarm.prints(f"curl -sm 5 http://{swarm.worker.address}:8081", "built")


def volumes(swarm: MixedDebianSwarm) -> None:
    """A volume with a copy is moved, backed up and restored, and its service's logs are read."""
    write = "[ -e /data/file ] || echo precious >/data/file; busybox cat /data/file; exec sleep 1000000"
    mount = "--mount source=data,target=/data,copies=2"
    swarm.ann(f"flota service create --quiet --name db {mount} --init busybox:latest sh -c '{write}'")
    swarm.prints("flota service logs db", "precious")
    swarm.ann("flota exec db sh -c 'echo changed >/data/file'")
    home = swarm.ann("flota service ps db --format '{{.Node}}'").strip()
    target = swarm.manager if home == swarm.worker.name else swarm.worker
    swarm.ann(f"flota volume move data {target.name}")
    for machine in (swarm.manager, swarm.worker):
        machine.inside("mkdir", "-p", "/srv/backups")
    swarm.ann("echo sesame | flota secret create password -")
    swarm.ann("flota backup target create --password-secret password disk /srv/backups")
    swarm.ann("flota volume backup create data && flota volume backup restore data restored")
    expect(swarm.typed(target, "cat /var/lib/flota/volumes/restored/_data/file"), "changed")


def guards(swarm: MixedDebianSwarm) -> None:
    """Forbidden requests are refused, and the same requests from permitted clients succeed."""
    fetch = "busybox timeout 5 busybox wget -qO /dev/null http://{}/busybox"
    for client, server in (("friend", "cache"), ("other", "api")):
        swarm.prints(f"flota exec {client} {fetch.format(server)} && echo answers", "answers")
    swarm.ann(f"! flota exec other {fetch.format('cache')}")
    curl = f"curl -sm 9 -o /dev/null -w '%{{http_code}}' --cacert root.pem --connect-to ::{swarm.worker.address}:"
    for words, status in (("-u ann:sesame https://a", "200"), ("-u ann:wrong https://a", "401"), ("https://b", "403")):
        swarm.prints(f"{curl} {words}.corp.test/busybox", status)
    swarm.typed(swarm.worker, "busybox wget -qO /dev/null http://192.168.77.2")
    if swarm.machines.client.reaches("http://192.168.77.2"):
        raise Wrong("a neighbour reaches the worker's private network")
    _forged_packets(swarm)


def _forged_packets(swarm: MixedDebianSwarm) -> None:
    def in_task(service: str, line: str) -> str:
        return swarm.manager.inside("flota", "exec", service, "sh", "-c", line).strip()

    def received() -> int:
        return int(in_task("api", "grep ^Udp: /proc/net/snmp").splitlines()[1].split()[2])

    own, target = (
        in_task(name, r"ip -4 address | grep -o '10\.77\.0\.[0-9]*' | head -n 1") for name in ("other", "api")
    )
    task = shlex.quote(f"HOSTNAME={in_task('other', 'hostname')}")
    process = swarm.manager.inside("sh", "-c", f"grep -lszx {task} /proc/[0-9]*/environ | head -n 1").split("/")[2]
    as_task, send = ("nsenter", f"--net=/proc/{process}/ns/net"), ("python3", "-c", DATAGRAM)
    before = received()
    swarm.laptop.inside(*send, own, target, swarm.worker.address)
    swarm.manager.inside(*as_task, *send, "10.77.0.200", target)
    swarm.manager.inside(*send, own, target, swarm.worker.address)
    swarm.manager.inside(*as_task, *send, own, target)
    wait("the packets of the node and of the task arrive", lambda: received() >= before + 2, 30)
    if received() != before + 2:
        raise Wrong("a stranger's VXLAN frame, or a task's packet with another's address, has arrived")
    swarm.typed.say("# A stranger's VXLAN frame and a task's packet with another's address are dropped.")


def after_reboot(swarm: MixedDebianSwarm) -> None:
    """The package's kernel parameters are applied again, before the daemon starts."""
    # A new network namespace inherits the host's setting, whereas a real machine boots with 0.
    swarm.worker.inside("sh", "-c", "echo net.ipv4.ip_forward=0 >/etc/sysctl.d/00-default.conf")
    reboot(swarm.typed, swarm.worker, swarm.manager)
    for service in ("api", "cache"):
        runs(swarm.manager, service, "1/1")
    guards(swarm)


def features(typed: Typing, machines: Machines) -> None:
    """Run all parts of the scenario on one swarm."""
    swarm = set_up(typed, machines)
    for part in (networks, one_offs, routes, git, volumes, guards, after_reboot):
        typed.say(f"\n# {part.__doc__}")
        part(swarm)
