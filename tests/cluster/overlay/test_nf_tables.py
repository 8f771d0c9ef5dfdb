"""Rules that are sent to nf_tables without libnftables, as `nft` shows them. Needs root."""

import subprocess
import sys

import pytest

# Each script runs in a new namespace. DESCRIBED loads the tables from the docstring of messages.py, and the others load
# the tables that its code generates.
LIST = """
import subprocess
from random import Random
from flota.overlay.desired import virtual_addresses as balance
from flota.overlay.load_balancing import messages as balance_rules
from flota.overlay.kernel import libnftables
from flota.overlay.kernel import nf_tables
from flota.overlay.kernel import nft_messages

def listing() -> str:
    return subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout

"""
DESCRIBED = """
import inspect
text = "table ip flota {" + inspect.getsource(balance_rules).split("table ip flota {")[1].split("The first two")[0]
six = [line for line in text.splitlines() if "127.0.0.11" not in line]
libnftables.load(text + "\\n".join(six).replace("ip ", "ip6 ").replace("ipv4", "ipv6").replace(
    "icmp type host", "icmpv6 type addr").replace("0.0.15.255", "::fff"))
print(listing())
"""
MADE = """
nf_tables.commit(balance_rules.new_table(4, "127.0.0.11", 61053) + balance_rules.new_table(6))
print(listing())
"""
ELEMENTS = """
nf_tables.commit(balance_rules.new_table(6))
behind = {"fd00::2": ("fd00::3", "fd00::4"), "fd00::9": tuple(f"fd01::{number:x}" for number in range(1, 2001))}
commands, rows = balance.change({}, behind, {}, Random(1))
nf_tables.commit(balance_rules.messages(commands))
print(listing().count(" : fd01::"), listing().count("dnat to fd00::") == 2)
before = listing()
commands, _ = balance.change(behind, {"fd00::5": ("fd00::6",), **behind}, rows, Random(1))
try:
    nf_tables.commit([*balance_rules.messages(commands), *balance_rules.messages([balance.Command(
        balance.Do.REMOVE_ROW, "fd00::7")])])
except libnftables.KernelRefused as refusal:
    print(refusal, listing() == before)
"""
MANY_SERVICES = """
addresses = [f"fd00:1111:2222:3333:4444:5555:6666:{number:x}" for number in range(0x1000, 0x1400)]
commands, _ = balance.change({}, dict.fromkeys(addresses, ()), {}, Random(1))
nf_tables.commit([*balance_rules.new_table(6), *balance_rules.messages(commands)])
print(listing().count("goto vip_"))
"""
CALLED = """
import socket
subprocess.run("ip link set lo up; ip -6 route add local fd00::/64 dev lo", shell=True, check=True)
kernel = nf_tables.Connection()
kernel.commit(balance_rules.new_table(4) + balance_rules.new_table(6))
for family, prefix in ((socket.AF_INET, "127.9.0."), (socket.AF_INET6, "fd00::")):
    socket.socket(family, socket.SOCK_DGRAM).sendto(b"", (f"{prefix}5", 9))
    print(*(kernel.lacks(balance_rules.call_record(f"{prefix}{host}")) for host in (5, 6)))
"""
SAVED = """
from flota.overlay.firewall import nat_hooks
owner = nf_tables.Connection()
for version in (4, 6):
    nat_hooks.add_owned_table(owner, version)
saved = listing()
subprocess.run(["nft", "-f", "-"], input="flush ruleset\\n" + saved, text=True, check=True)
print(saved.count("type nat"), listing() == saved)
"""
FLUSHED = """
import json, socket
from flota.overlay.firewall import nat_hooks
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
owner = nat_hooks.hold(has_ipv6=True)
libnftables.load("table inet t { chain c { type nat hook output priority 0; tcp dport 1 redirect to :2; }; }")
server = socket.create_server(("::", 2), family=socket.AF_INET6, dualstack_ipv6=True)
ends = [(socket.create_connection((address, 1)), server.accept()[0]) for address in ("127.0.0.1", "::1")]
subprocess.run(["nft", "flush", "ruleset"], check=True)
for what in ("tables", "ruleset"):
    json.loads(subprocess.check_output(["nft", "--json", "list", what]))
for client, accepted in ends:
    client.send(b"x")
    accepted.settimeout(30)
    print(accepted.recv(1).decode())
"""
LEGACY = """
from flota.overlay.kernel import x_tables
for version, program in ((4, "iptables-legacy -t nat"), (6, "ip6tables-legacy -t nat")):
    for other in ("-S", "-N OTHER"):
        subprocess.getoutput(f"{program} {other}")
        for change in (x_tables.add_chain, x_tables.remove_chain):
            change(version, "OWN")
            print(*subprocess.getoutput(f"{program} -S").splitlines()[4:])
"""
# Occupies the closer threads, and counts the open sockets by their descriptors.
CROWDED = """
import os, threading
nf_tables.commit(balance_rules.new_table(6))
freed = threading.Event()
for _ in range(nf_tables.MAX_CLOSING):
    nf_tables.closer("nf_tables").submit(freed.wait, 60)
before = len(os.listdir("/proc/self/fd"))
for _ in range(2 * nf_tables.MAX_WAITING):
    nf_tables.commit([nft_messages.flush_chain(6, "output")])
print(len(os.listdir("/proc/self/fd")) - before <= nf_tables.MAX_WAITING)
freed.set()
"""


def _inside(program: str) -> str:
    command = ["unshare", "--net", sys.executable, "-c", LIST + program]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


def test_generated_tables_match_the_docstring() -> None:
    described = _inside(DESCRIBED)
    assert "reject with icmpv6 addr-unreachable" in described
    assert _inside(MADE) == described


def test_the_kernel_records_which_addresses_a_task_has_called() -> None:
    assert _inside(CALLED).splitlines() == ["False True"] * 2


def test_a_saved_ruleset_loads_although_it_lists_the_owned_table() -> None:
    assert _inside(SAVED) == "2 True\n"


def test_connections_stay_translated_after_a_flush_and_nft_still_prints_json() -> None:
    assert _inside(FLUSHED).split() == ["x", "x"]


@pytest.mark.needs("iptables")
def test_the_legacy_chain_is_removable_and_replaces_no_other() -> None:
    added = "-N OWN -A OWN -m conntrack --ctstate ESTABLISHED -j RETURN"
    assert _inside(LEGACY).splitlines() == [added, "", "-N OTHER", "-N OTHER"] * 2


def test_thousands_of_backends_load_and_a_failed_commit_is_atomic() -> None:
    assert _inside(ELEMENTS).splitlines() == ["2000 True", "nftables: No such file or directory True"]


def test_more_services_load_than_fit_into_one_message() -> None:
    assert _inside(MANY_SERVICES) == "1024\n"


def test_sockets_that_are_closed_slowly_do_not_pile_up() -> None:
    assert _inside(CROWDED) == "True\n"
