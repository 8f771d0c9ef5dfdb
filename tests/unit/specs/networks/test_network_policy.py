"""`allow_from` and the `allow` list of ports: their syntax, and that a restriction is never lost silently."""

import pytest

from flota.manager.dispatcher.networks.peers import services_of
from flota.specs.docker_api.docker_json import keep_allow_lists
from flota.specs.networks.network_policy import parse_entry
from flota.specs.networks.policy import policy_warnings
from flota.specs.services.service_tasks import is_outdated
from flota.specs.syntax.ports import parse_port
from flota.stacks.translation.stack import translate
from flota.terminal.failures import BadFlag
from flota.v1.objects_pb2 import Node, NodeDescription, Service, Task
from flota.v1.releases_pb2 import Gate
from tests.unit.cli.service_flags import created, updated
from tests.unit.stacks.helpers import project, refusal, spec, stack

LAN = ["10.0.5.0/24"]
PORT = "published=5432,target=5432,allow=10.0.5.0/24"
LONG = "{target: 5432, published: 5432, x-allow: 10.0.5.0/24}"


def web(keys: str) -> str:
    return f"services: {{web: {{image: x, {keys}}}}}"


OLD = Node(description=NodeDescription(hostname="w1"))
NEW = Node(description=NodeDescription(hostname="w2", enforces_policy=True))


@pytest.mark.parametrize(
    ("entry", "name", "of_stack", "matches"),
    [
        ("shop_api:80", "shop_api", "shop", True),
        ("shop_api", "shop_api2", "shop", False),
        ("monitoring_*:9187", "monitoring_test_agent", "monitoring", True),
        ("monitoring_*:9187", "monitoring_test_agent", "monitoring_test", False),
        ("monitoring_test_*", "monitoring_test_agent", "monitoring", False),
        ("monitoring_*", "monitoring_agent", "", True),
        ("*:53/udp", "any", "other", True),
    ],
)
def test_senders_are_matched_by_name_or_by_the_label_of_their_stack(entry, name, of_stack, matches):
    assert parse_entry(entry).matches(name, of_stack) == matches


def test_names_from_the_file_get_the_stack_prefix_and_an_empty_list_admits_no_other_service():
    file = "services: {api: {image: x}, db: {image: x, x-flota: {allow_from: ['api:1-9/tcp', proxy, 'a_*']}}}"
    assert stack(file).services[1].allow_from == ["s_api:1-9/tcp", "proxy", "a_*"]
    assert spec("x-flota: {allow_from: []}").allow_from == ["s_web"]


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        *((f"x-flota: {{allow_from: ['{one}']}}", "STACK_*") for one in ("", "a*", "a:0", "a:9-1", "a:65536", "a:1/x")),
        ("x-flota: {allow_from: ['web:8x']}", "'web:8x'"),
        ("x-flota: {allow_from: [a]}, cap_add: [NET_ADMIN]", "could remove the rules"),
        ("x-flota: {allow_form: [a]}", "did you mean 'allow_from'"),
        ("x-flotta: {allow_from: [a]}", "would be ignored"),
        ("x-allow-from: [a]", "would be ignored"),
        ("deploy: {x-allow_from: [a]}", "would be ignored"),
        ("ports: [{target: 80, x-alow: 10.0.0.0/8}]", "would be ignored"),
        ("ports: [{target: 80, x-allowed: 10.0.0.0/8}]", "would be ignored"),
        ("ports: [{target: 80, x-flota: {allow: 10.0.0.0/8}}]", "would be ignored"),
        ("ports: [{target: 80, x-allow: []}]", "10.0.5.0/24"),
        ("ports: [{target: 80, x-allow: ''}]", "10.0.5.0/24"),
        ("ports: [{target: 80, x-allow: 10.0.5.1/24}]", "without host bits"),
        (f"ports: [{LONG}, '127.0.0.1:5432:5432']", "published twice"),
    ],
)
def test_an_invalid_or_ineffective_restriction_is_refused(keys, said):
    assert said in refusal(web(keys))


def test_other_extension_keys_are_still_ignored():
    assert spec("x-owner: {allow: me}, ports: [{target: 80, x-note: a}]").endpoint.ports


@pytest.mark.parametrize(
    ("ports", "allow"),
    [
        ("['5432:5432']", LAN),
        ("[{target: 5432, published: 5432, mode: host}]", LAN),
        ("[{target: 5432, published: 5432, x-allow: ['::1']}]", ["::1"]),
        ("!override ['5432:5432']", []),
    ],
)
def test_an_override_file_that_repeats_a_port_keeps_its_allow_list(ports, allow):
    merged = translate(project(web(f"ports: [{LONG}]"), web(f"ports: {ports}")), "s")
    assert [port.allow for port in merged.services[0].endpoint.ports] == [allow]


@pytest.mark.parametrize(
    ("flags", "lists"),
    [
        ("--publish-add 5432:5432", [LAN]),
        ("--publish-rm 5432 --publish-add 6432:5432", [LAN]),
        ("--publish-add published=5432,target=5432,allow=::/0", [["::/0"]]),
        ("--publish-add 80:80", [LAN, []]),
    ],
)
def test_a_replaced_port_keeps_its_allow_list_with_a_warning(flags, lists):
    warnings = []
    after = updated(created("--publish", PORT), *flags.split(), warn=warnings.append)
    assert [port.allow for port in after.endpoint.ports] == lists
    assert len(warnings) == (lists == [LAN])


@pytest.mark.parametrize("asked", ["6432:5432", "5432:6432", "published=5432,target=5432,mode=host"])
def test_a_docker_client_that_changes_a_port_keeps_its_allow_list(asked):
    ports = [*parse_port(asked), *parse_port("80:80")]
    keep_allow_lists(ports, parse_port(PORT))
    assert [port.allow for port in ports] == [LAN, []]


def test_removing_a_sender_needs_an_exact_match_and_never_opens_the_service():
    before = created("--allow-from", "api:80")
    with pytest.raises(BadFlag, match="does not have it"):
        updated(before, "--allow-from-rm", "api")
    with pytest.raises(BadFlag, match=r"every task.*--allow-from-add '\*'.*no other service"):
        updated(before, "--allow-from-rm", "api:80")
    assert updated(before, "--allow-from-rm", "api:80", "--allow-from-add", "*").allow_from == ["*"]
    assert not updated(created("--allow-from", "*"), "--allow-from-rm", "*").allow_from


def test_warnings_name_useless_entries_and_nodes_that_keep_a_port_closed():
    db = created("--name", "db", "--publish", PORT)
    db.allow_from[:] = ["api", "apj", "far"]
    db.task.networks.add(target="n1")
    services = [Service(spec=created("--name", name)) for name in ("api", "far")]
    services[0].spec.task.networks.add(target="n1")
    assert list(policy_warnings(db, services, [OLD, NEW])) == [
        "allow_from 'apj' matches no service",
        "allow_from 'far' matches no service that shares a network with db",
        "ports with allow= are closed on w1: see `flota doctor` there",
    ]


def test_a_new_allow_list_replaces_only_tasks_whose_node_may_not_enforce_it():
    service = Service(spec=created("--allow-from", "api"))
    service.spec_version.index = 2
    task = Task(spec=service.spec.task)
    assert [is_outdated(service, task, node) for node in (NEW, OLD, None)] == [False, True, True]


@pytest.mark.parametrize(
    ("senders", "address", "count"),
    [(["db"], "10.0.5.7", 1), (["db"], "10.0.6.7", 0), (["db"], "fd00::1", 0), ([], "10.0.5.7", 0)],
)
def test_an_allowed_network_that_contains_a_node_bypasses_allow_from(senders, address, count):
    db = created("--name", "db", "--publish", PORT)
    db.allow_from[:] = senders
    warnings = policy_warnings(db, [], [Node(status={"address": address})])
    assert sum("allow=10.0.5.0/24 of port 5432 contains nodes" in line for line in warnings) == count


@pytest.mark.parametrize(
    ("stage", "old", "sent"),
    [
        (Gate.STAGE_CANARY, {"allow_from": ["old"]}, ["old", "new"]),
        (Gate.STAGE_RELEASE, {"allow_from": ["old"]}, ["old", "new"]),
        (Gate.STAGE_CANARY, {"allow_from": []}, []),
        (Gate.STAGE_RELEASE, None, ["new"]),
        (Gate.STAGE_OPEN, {"allow_from": ["old"]}, ["new"]),
    ],
)
def test_clients_allowed_by_the_previous_spec_stay_allowed_until_the_rollout_gate_opens(stage, old, sent):
    service = Service(spec={"allow_from": ["new"]}, previous_spec=old, gate={"stage": stage})
    service.endpoint.virtual_ips.add(network_id="n1", address="10.0.1.2/24")
    assert [one.allow_from for one in services_of(service, "")] == [sent]
