"""The cached netlink messages of virtual addresses."""

from flota.overlay.desired.virtual_addresses import Command, Do
from flota.overlay.kernel.nft_messages import new_row
from flota.overlay.load_balancing.messages import messages


def test_a_rule_is_encoded_once_wherever_it_is_in_a_transaction():
    rule = Command(Do.SET_RULE, "10.0.0.2", {0: "10.0.1.5", 1: "10.0.1.6"})
    alone = list(messages([rule]))
    later = list(messages([Command(Do.ADD, "10.0.0.3"), rule]))[-len(alone) :]
    assert list(map(id, later)) == list(map(id, alone))


def test_rules_that_were_encoded_separately_do_not_share_a_map_number():
    rules = [Command(Do.SET_RULE, f"10.0.0.{host}", {0: "10.0.1.5", 1: "10.0.1.6"}) for host in (4, 5, 6)]
    # A rule's second message creates its map. These messages can differ only in the number.
    maps = {list(messages([rule]))[1] for rule in rules}
    assert len(maps) == len(rules)
    assert maps <= set(messages(rules))
    assert new_row(4, "__map%d", length=2) not in maps, "named sets have the default number"
