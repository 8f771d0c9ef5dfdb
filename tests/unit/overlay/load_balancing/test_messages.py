"""The netlink messages of virtual addresses."""

from random import Random

import pytest

from flota.overlay.desired.virtual_addresses import Command, Do, change
from flota.overlay.load_balancing.messages import messages


def test_a_rule_is_encoded_once_wherever_it_is_in_a_transaction():
    rule = Command(Do.ADD_RULE, "10.0.0.2", {0: "10.0.1.5"}, 2)
    [alone] = messages([rule])
    assert any(message is alone for message in messages([Command(Do.ADD, "10.0.0.3"), rule]))


@pytest.mark.parametrize("steps", [[3], [0, 3], [0, 1, 2, 3]])
def test_a_service_costs_one_message_and_one_for_each_task_however_they_start(steps):
    loaded, sent = {}, 0
    for ready in steps:
        wanted = {f"10.0.0.{host}": tuple(f"10.0.{n + 1}.{host}" for n in range(ready)) for host in range(60)}
        sent += len(messages(change(loaded, wanted, {}, Random(1))[0]))
        loaded = wanted
    # Two more messages fill the sets of all addresses.
    assert sent == 60 * (1 + 3) + 2
