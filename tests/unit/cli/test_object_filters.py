"""What the command line adds to the filters and templates that it shares with Docker's API."""

import pytest

from flota.cli.arguments.filters import Filters
from flota.cli.arguments.object_filters import matching_names, matching_tasks
from flota.specs.docker_api import responses
from flota.specs.docker_api.swarm_filters import NETWORKS, AnyNetwork
from flota.terminal.output.objects import print_objects
from flota.v1.objects_pb2 import Config, Network, Task


@pytest.mark.parametrize(
    ("value", "names", "note"),
    [
        ("shop", "shop shop_proxy", ""),
        ("^shop$", "shop", ""),
        ("proxy$", "shop_proxy", ""),
        ("nosuch", "", ""),
        ("*shop*", "", "matches nothing: invalid regular expression"),
        # Scripts remove what they list, so a plain value finds no more than a prefix does.
        ("proxy", "", "Docker would list shop_proxy, as --filter 'name=.*proxy' does"),
        ("shop.proxy", "", "Docker would list shop_proxy"),
        ("", "", "Docker would list shop, shop_proxy, workshop"),
    ],
)
def test_a_plain_name_is_a_prefix_and_any_other_a_regular_expression(capsys, value, names, note):
    existing = ("shop", "shop_proxy", "workshop")
    networks = [AnyNetwork(Network(spec={"annotations": {"name": name}})) for name in existing]
    wanted = Filters([f"name={value}"], ["name"])
    found = matching_names(NETWORKS, wanted, networks, AnyNetwork(Network()), lambda one: one.name, by_prefix=True)
    assert [one.name for one in found] == names.split()
    said = capsys.readouterr().err
    assert note in said
    assert bool(said) == bool(note)


@pytest.mark.parametrize(("value", "ids"), [("w1", "a b"), ("w10", "b"), ("n1", "a"), ("w2", ""), ("", "")])
async def test_a_node_is_given_by_a_prefix_of_its_hostname_or_id(value, ids):
    tasks = [Task(id="a", node_id="n1"), Task(id="b", node_id="n2"), Task(id="pending")]
    found = await matching_tasks(None, Filters([f"node={value}"], ["node"]), tasks, {"n1": "w1", "n2": "w10"})
    assert [task.id for task in found] == ids.split()


def test_a_pipe_gets_a_configs_exact_bytes(capsysbinary):
    content = b"\x1b[1m\xff\r\n"
    print_objects([responses.config(Config(spec={"data": content}))], '{{printf "%s" .Spec.Data}}', "config")
    assert capsysbinary.readouterr().out == content + b"\n"
