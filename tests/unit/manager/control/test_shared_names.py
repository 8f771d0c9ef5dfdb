"""DNS names on networks that stacks share, from the control API to a node's answer. Also, enforceable policies."""

import copy
from random import Random

import pytest
from dnslib import DNSRecord

from flota.manager.dispatcher.networks.peers import services_of
from flota.manager.operations.networks import networks
from flota.manager.operations.services import services
from flota.overlay.desired.assignments import Model
from flota.overlay.dns.resolver import Resolver
from flota.rpc.errors import InvalidArgument, PermissionDenied
from flota.specs.access.ownership import ADDED_NAMES, SHARED
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer
from flota.v1.specs_pb2 import NetworkSpec
from tests.unit.manager.control.users import named
from tests.unit.overlay.questions import question


def on(network, *aliases):
    return f"task {{ networks {{ target: '{network}' aliases: {list(aliases)} }} }}"


async def share(swarm, *names):
    for name in names:
        await swarm.do("", networks.create_network, NetworkSpec(annotations=named(name, **{SHARED: "*"})))


def answering(cluster, name, stack):
    """Return the services that `name` resolves to for a task of `stack`.

    The task is attached to all networks. Both orders of the networks are tried.
    """
    model, owners = Model(), {}
    ids = [network.id for network in cluster.store.networks]
    changes = [AssignmentChange(peer=NetworkPeer(network_id=one, task_id="asker", stack=stack)) for one in ids]
    for number, stored in enumerate(cluster.store.services):
        service, address = copy.deepcopy(stored), f"10.0.1.{number + 2}"
        service.endpoint.virtual_ips.add(network_id=service.spec.task.networks[0].target, address=f"{address}/24")
        owners[address] = service.spec.annotations.name
        changes += [AssignmentChange(service=one) for one in services_of(service, "")]
    model.apply(changes, complete=True)
    resolver = Resolver(model, Random(1))
    answers = (resolver.answer(question(name), order, None, task_id="asker") for order in (ids, ids[::-1]))
    return {owners[str(record.rdata)] for answer in filter(None, answers) for record in DNSRecord.parse(answer).rr}


@pytest.mark.parametrize("network", ["one", "two"])
async def test_a_name_resolves_to_the_askers_stack_or_else_to_its_first_owner(cluster, swarm, network):
    await share(swarm, "one", "two")
    await swarm.create("", "bank_db", on(network), "bank")
    await swarm.create("", "shop_db", on("one", "db"), "shop")
    # The older service takes the name later.
    changed = copy.deepcopy(cluster.service("bank_db").spec)
    changed.task.networks[0].aliases.extend(["db", "shop_db"])
    await swarm.do("", services.update_service, "bank_db", changed)
    await swarm.update("", "shop_db", "task { force_update: 1 }")
    assert answering(cluster, "db", "shop") == {"shop_db"}
    assert answering(cluster, "db", "bank") == {"bank_db"}
    for name in ("db", "shop_db", "db.shop"):
        assert answering(cluster, name, "blog") == answering(cluster, name, "") == {"shop_db"}


@pytest.mark.parametrize("is_added", [True, False], ids=["container_name", "alias"])
async def test_only_an_explicit_alias_answers_for_a_removed_service(cluster, swarm, is_added):
    await share(swarm, "one")
    await swarm.create("", "staging_api", on("one", "shop_api"), "staging")
    if is_added:
        await swarm.update("", "staging_api", f"annotations {{ labels {{ key: '{ADDED_NAMES}' value: 'shop_api' }} }}")
    await swarm.create("", "shop_api", on("one"), "shop")
    await swarm.do("", services.remove_service, "shop_api")
    assert answering(cluster, "shop_api", "blog") == (set() if is_added else {"staging_api"})
    assert answering(cluster, "shop_api", "staging") == {"staging_api"}


async def test_services_of_one_stack_still_share_an_alias(cluster, swarm):
    await share(swarm, "one")
    for name in ("shop_blue", "shop_green"):
        await swarm.create("", name, on("one", "web"), "shop")
    assert answering(cluster, "web", "blog") == {"shop_blue", "shop_green"}


async def test_only_admins_can_use_a_dotted_name_on_a_shared_network(swarm):
    await share(swarm, "one")
    for text in (on("one", "pay.example.com"), on("one").replace("{", "{ container { hostname: 'a.example' }", 1)):
        with pytest.raises(PermissionDenied, match="with a dot, on shared network one"):
            await swarm.create("ben", "shop_web", text)
    await swarm.create("", "shop_web", on("one", "pay.example.com"), "shop")
    await swarm.update("ben", "shop_web", "task { force_update: 1 }")


async def test_a_template_does_not_hide_a_domain_name(swarm):
    await share(swarm, "one")

    def with_hostname(name):
        return f"task {{ container {{ hostname: '{name}' }} networks {{ target: 'one' }} }}"

    for name in ('{{"pay.example.com"}}', '{{index .Service.Labels "host"}}', "{{.Service.Labels.host}}"):
        with pytest.raises(PermissionDenied, match="may have a dot"):
            await swarm.create("ben", "shop_web", with_hostname(name))
    await swarm.create("ben", "shop_web", with_hostname("{{.Service.Name}}-{{ .Task.Slot }}-{{.Node.Hostname}}"))


@pytest.mark.parametrize(
    ("network", "text"),
    [
        ("bridge", "allow_from: 'api'"),
        ("host", "allow_from: 'api'"),
        ("host", "endpoint { ports { target_port: 80 publish_mode: PUBLISH_MODE_HOST allow: '10.0.0.0/8' } }"),
    ],
)
async def test_a_network_policy_is_refused_where_it_cannot_be_enforced(swarm, network, text):
    with pytest.raises(InvalidArgument, match="enforced"):
        await swarm.create("", "db", f"{on(network)} {text}")
