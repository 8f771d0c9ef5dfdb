"""The iptables rules that let flota's traffic through other firewalls. They are added only if needed, and once."""

import pytest

from flota.overlay.firewall.foreign_firewalls import copy_rules, rules_to_add, rules_to_remove, tunnel_rules

OPEN = "-P INPUT DROP\n-P FORWARD ACCEPT\n-P OUTPUT ACCEPT\n"
CLOSED = OPEN.replace("FORWARD ACCEPT", "FORWARD DROP")
DOCKER = """-P FORWARD DROP
-N DOCKER
-N DOCKER-USER
-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
"""
UFW = """-P FORWARD DROP
-N ufw-before-forward
-A FORWARD -j ufw-before-logging-forward
-A FORWARD -j ufw-before-forward
-A FORWARD -j ufw-reject-forward
"""


def lines(commands: str) -> list[str]:
    return commands.splitlines()


def after(listing: str, commands: str) -> str:
    """Return the iptables listing that would result from these commands."""
    shown = [line for line in listing.splitlines() if "FLOTA" not in line]
    for line in lines(commands):
        if line.startswith("-A "):
            shown.append(line)
        elif line.startswith("-I FORWARD "):
            place = [number for number, one in enumerate(shown) if one.startswith("-A FORWARD ")]
            number = int(line.split()[2]) - 1
            shown.insert([*place, len(shown)][number], "-A FORWARD -j FLOTA-FORWARD")
    return "\n".join(["-N FLOTA-FORWARD", *shown]) + "\n"


def test_an_open_forward_chain_needs_no_rules() -> None:
    assert rules_to_add(OPEN) == ""
    assert rules_to_remove(OPEN) == ""


@pytest.mark.parametrize(
    ("listing", "place"),
    [(CLOSED, 1), (OPEN + "-A FORWARD -j REJECT\n", 1), (DOCKER, 2), (UFW, 3), (DOCKER + UFW, 7)],
)
def test_the_jump_is_inserted_after_the_administrators_chains(listing: str, place: int) -> None:
    said = rules_to_add(listing)
    assert f"-I FORWARD {place} -j FLOTA-FORWARD" in lines(said)
    there = after(listing, said)
    assert rules_to_add(there) == ""
    # A rule missing from flota's chain is restored.
    assert rules_to_add(there.replace("-A FLOTA-FORWARD -i fl-+ -j ACCEPT\n", ""))
    assert "-X FLOTA-FORWARD" in lines(rules_to_remove(there))


def test_traffic_to_dockers_bridge_is_left_to_dockers_rules() -> None:
    rules = [line for line in lines(rules_to_add(DOCKER)) if line.startswith("-A FLOTA-FORWARD -i")]
    assert rules == ["-A FLOTA-FORWARD -i fl-+ -o docker0 -j RETURN", "-A FLOTA-FORWARD -i fl-+ -j ACCEPT"]


def test_a_jump_rule_that_another_program_moved_is_restored() -> None:
    moved = after(CLOSED, rules_to_add(CLOSED)) + "-A FORWARD -j DOCKER-USER\n"
    said = lines(rules_to_add(moved))
    assert said.index("-D FORWARD -j FLOTA-FORWARD") < said.index("-I FORWARD 2 -j FLOTA-FORWARD")


def test_tunnel_traffic_is_accepted_after_the_administrators_ufw_rules() -> None:
    assert tunnel_rules("-P INPUT ACCEPT\n", 4789) == tunnel_rules(OPEN, 0) == ""
    ufw = "-P INPUT DROP\n-A INPUT -j ufw-before-input\n-A INPUT -j ufw-reject-input\n"
    said = lines(tunnel_rules(ufw, 4790))
    assert "-I INPUT 2 -j FLOTA-INPUT" in said
    rules = [line for line in said if line.startswith("-A ")]
    assert [line.split()[-3] for line in rules] == ["4790", "51820:51821", "7946:7961"]
    assert all(" -i fl-wg_+ " in line for line in rules)
    there = "\n".join(["-N FLOTA-INPUT", ufw + "-A INPUT -j FLOTA-INPUT", *rules])
    assert tunnel_rules(there, 4790) == ""
    assert "-X FLOTA-INPUT" in lines(tunnel_rules(there, 0))


def test_the_exception_for_copies_is_added_once_and_returns_to_the_first_place() -> None:
    assert copy_rules(OPEN) == ""
    rule, jump = "-A OUTPUT -p tcp -m tcp --dport 25 -j REJECT\n", "-A OUTPUT -j FLOTA-OUTPUT\n"
    [exception] = [line for line in lines(copy_rules(OPEN + rule)) if line.startswith("-A")]
    assert copy_rules(f"{OPEN}{jump}{rule}{exception}") == ""
    assert "-I OUTPUT 1 -j FLOTA-OUTPUT" in lines(copy_rules(f"{OPEN}{rule}{jump}{exception}"))
