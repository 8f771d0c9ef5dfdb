"""The vm-test scenario in which flota comes to a machine with ufw, nginx and bridged guests, and leaves it again.

The database is a script that, like a real one, stores its first password with its data and refuses any other.
"""

import difflib
import re

from tests.vm.adding import CONTAINERS, expect
from tests.vm.debian import Wrong
from tests.vm.machines import NODES, Machines, Typing
from tests.vm.one_machine import NGINX, PAGE, Terminal, type_readme, uninstall
from tests.vm.stock_machines import LIMIT

FILES = {
    "root/guests": """
sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0
sysctl -qew net.bridge.bridge-nf-call-iptables=1
ip link add vmbr0 up type bridge; ip address add 192.0.2.1/24 dev vmbr0
for n in 2 3; do
  ip netns add guest$n; ip link add tap$n up master vmbr0 type veth peer name eth0 netns guest$n
  ip -n guest$n address add 192.0.2.$n/24 dev eth0; ip -n guest$n link set eth0 up
done
""",
    "etc/systemd/system/guests.service": """
[Unit]
Before=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -e /root/guests
[Install]
WantedBy=multi-user.target
""",
    # Otherwise an offline boot takes two minutes.
    "etc/systemd/system/systemd-networkd-wait-online.service.d/short.conf": "[Service]\nTimeoutStartSec=10\n",
    "srv/shop.yml": """
services:
  db:
    image: nginx
    command:
      - /usr/bin/busybox
      - sh
      - -ec
      - |
        cp -n /run/secrets/password /data/password
        cmp /run/secrets/password /data/password
        exec httpd -f -h /data
    ports: ["5432:80"]
    secrets: [password]
    volumes: ["data:/data"]
secrets: {password: {x-generate: true}}
volumes: {data: {}}
""",
}
INSTALL = """
DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends ufw nginx-light git
systemctl enable --now guests
ufw allow 80/tcp; ufw allow 8080/tcp; ufw deny 5432/tcp; ufw route allow in on vmbr0 out on vmbr0; ufw --force enable
"""
SETTINGS = """
nft --stateless list ruleset 2>/dev/null; ip rule; ip -6 rule
sysctl -a --pattern '^(net.ipv[46].(conf|ip_|neigh)|net.bridge|fs.inotify)' 2>/dev/null
"""
FIX = """
git clone -q flota upstream; cd upstream; echo '# A pulled fix.' >>worker/__init__.py
git -c user.name=test -c user.email=test@localhost commit -qam 'A fix'
"""


class Story:
    def __init__(self, typed: Typing, machines: Machines) -> None:
        self.typed = typed
        self.client = machines.client
        self.ann = Terminal(typed.transcript, machines)
        self.machine = self.ann.machine

    def furnish(self) -> None:
        for name, text in FILES.items():
            (self.machine.tree / name).parent.mkdir(parents=True, exist_ok=True)
            (self.machine.tree / name).write_text(text)
        self.machine.inside("sh", "-ec", INSTALL)
        # Some of ufw's sysctls reach existing interfaces only at a boot, and must not count as flota's changes.
        self.machine.off()
        self.machine.boot()
        self.check_neighbours()

    def settings(self) -> list[str]:
        return sorted(self.machine.inside("sh", "-c", SETTINGS).splitlines())

    def check_neighbours(self) -> None:
        self.typed(self.machine, "ip netns exec guest2 busybox ping -qc 1 -W 20 192.0.2.3 >/dev/null")
        self.typed.until("nginx answers", lambda: self.client.reaches(f"http://{self.machine.address}"), LIMIT)

    def wait_for(self, line: str, text: str) -> None:
        self.typed.until(f"{line} prints {text!r}", lambda: text in self.machine.inside("sh", "-c", line), LIMIT)

    def wait_for_rows(self) -> None:
        self.wait_for("wget -qO- -T 5 -t 1 http://localhost:5432/table", "three rows")

    def deploy_database(self) -> None:
        expect(self.ann("flota stack deploy -c /srv/shop.yml shop"), "5432/tcp", "ufw on m1", "ufw allow 5432/tcp")
        self.ann("flota exec shop_db /usr/bin/busybox sh -c 'echo three rows >/data/table'")
        self.wait_for_rows()
        if self.client.reaches(f"http://{self.machine.address}:5432/table"):
            raise Wrong("a port that ufw denies answers another machine")
        self.wait_for("flota status", "ufw on m1")
        for line in ("flota status", "flota doctor || true"):
            printed = self.typed(self.machine, line)
            expect(printed, "5432/tcp is closed")
            if re.search("8080/tcp|ufw allow proto", printed):
                raise Wrong("a port that ufw allows, or that one machine does not need, has a warning")

    def boot_offline(self) -> None:
        network = self.machine.tree / "etc/systemd/network/10-host0.network"
        configuration = network.read_text()
        network.write_text("[Match]\nName=host0\n[Link]\nUnmanaged=yes\n")
        self.typed.say("\n# A boot without a network.")
        self.machine.off()
        self.machine.boot()
        self.wait_for("wget -qO- -T 5 -t 1 http://localhost:8080", PAGE)
        self.wait_for_rows()
        expect(self.typed(self.machine, NODES), "m1 Ready Active Leader")
        self.typed(self.machine, "flota status")
        network.write_text(configuration)
        self.typed(self.machine, "networkctl reload && networkctl reconfigure host0")
        self.typed.until("clients are back", lambda: self.client.reaches(f"http://{self.machine.address}:8080"), LIMIT)

    def upgrade(self) -> None:
        self.check_nothing_to_upgrade()
        self.machine.inside("su", "-", "ann", "-c", FIX)
        containers = self.machine.inside(*CONTAINERS)
        self.ann("git pull -q ../upstream && tools/flota upgrade")
        self.typed(self.machine, "grep 'pulled fix' /usr/lib/flota/current/lib/site-packages/flota/worker/__init__.py")
        if self.machine.inside(*CONTAINERS) != containers:
            raise Wrong("containers did not survive the upgrade")
        self.check_nothing_to_upgrade()
        expect(self.ann("git checkout -q HEAD~ && ! tools/flota upgrade"), "git pull")
        self.ann("git checkout -q main")

    def check_nothing_to_upgrade(self) -> None:
        if re.search("making|gets", self.ann("tools/flota upgrade")):
            raise Wrong("the same code was installed again")

    def uninstall(self) -> str:
        """Interrupt the removal, repeat it, and return its output."""
        self.ann("sudo flota setup --uninstall", interrupt_when="test ! -e /var/lib/flota/node.json")
        printed = uninstall(
            self.ann, "tools/flota", kept=["/var/lib/flota/volumes", "table ip filter", "table ip6 filter"]
        )
        expect(self.typed(self.machine, "stat -c '%U %a' /var/backups/flota/*-before-uninstall"), "root 600")
        return printed

    def go_back(self, instructions: str) -> None:
        self.typed.say("\n# The way back, from a clone that has moved.")
        self.machine.inside("su", "-", "ann", "-c", "mv flota 'my flota'")
        self.ann.clone = "my flota"
        for line in re.findall(r"^    ((?:sudo |tools/)flota .*)", instructions, re.MULTILINE):
            self.ann(line)
        self.machine.inside("sh", "-ec", NGINX)
        self.ann("flota stack deploy -c /srv/shop.yml shop")
        self.wait_for_rows()
        expect(self.typed(self.machine, "flota status"), "1 of 1 ready")


def lived_in(typed: Typing, machines: Machines) -> None:
    """Install flota, boot offline, upgrade from the clone, uninstall, and get the database's rows back."""
    story = Story(typed, machines)
    story.furnish()
    before = story.settings()
    type_readme(story.ann)
    for step in (story.deploy_database, story.boot_offline, story.upgrade):
        step()
        story.check_neighbours()
    instructions = story.uninstall()
    story.check_neighbours()
    changes = "\n".join(difflib.unified_diff(before, story.settings(), lineterm="", n=0))
    typed.say(f"# Rules and sysctls, compared with those before flota: {changes or 'the same'}")
    story.go_back(instructions)
    if changes:
        raise Wrong("rules or sysctls were not restored")
