"""Authorization of the final spec inside the transaction, as it applies to a controller that acts for a user."""

import asyncio
from functools import partial

import pytest
from google.protobuf import text_format

from flota.manager.access import audit
from flota.manager.access.owners import caller_of
from flota.manager.access.privileged_settings import holds
from flota.manager.access.users import Users
from flota.manager.controllers.acme.records import Secrets
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.rpc.auth.callers import LOCAL, Caller, set_caller
from flota.rpc.errors import InvalidArgument, NotFound, PermissionDenied, Unavailable
from flota.specs.access.ownership import FINGERPRINT, HOOK, HOOK_SERVICE, HOOK_USER, SHARED, STACK
from flota.specs.stacks.stack_records import RECORD
from flota.v1.audit_pb2 import ListAuditRequest
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import ListFilters, ListSecretsRequest
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec
from flota.v1.types_pb2 import Platform, UpdateStatus
from flota.v1.users_pb2 import CreateUserRequest, Owner, RemoveUserRequest, UserRole
from tests.unit.manager.control.cluster import HeldProposer
from tests.unit.manager.control.users import BIND, copy, log, named, spec, volume


@pytest.mark.parametrize(
    ("text", "hold"),
    [
        (BIND, "a bind mount"),
        ('task { container { capability_add: "SYS_ADMIN" } }', "a capability"),
        ('task { networks { target: "host" } }', "the host's network"),
        ('task { networks { target: "lan" } }', "the network lan in the nodes' LAN"),
        ('task { container { devices { source: "/dev/sda" } } }', "a device"),
        ("task { container { privileged: true } }", "a privileged container"),
        ('task { container { pid: "host" } }', "the node's processes"),
        ('task { container { ipc: "host" } }', "the node's shared memory"),
        ('task { container { uts: "host" } }', "the node's hostname"),
        ("task { container { seccomp_unconfined: true } }", "another seccomp profile"),
        ("task { container { oom_score_adj: -1000 } }", "a negative OOM score adjustment"),
        ('task { container { ulimits { name: "rtprio" soft: 9 hard: 9 } } }', "the ulimit rtprio"),
        ('task { container { sysctls { key: "vm.swappiness" value: "1" } } }', "the node's sysctl vm.swappiness"),
        (volume("vv", "volume_driver { options { key: 'o' } }"), "a volume with driver options"),
        (log("syslog", "syslog-address", "unix:///run/x"), "a socket of the node in the log option syslog-address"),
        (log("fluentd", "fluentd-address", "127.1:80"), "a socket of the node in the log option fluentd-address"),
        *(
            (log("fluentd", "fluentd-address", address), "a socket of the node in the log option fluentd-address")
            for address in ("localhost:80", "app.localhost.:80", "0.0.0.0:80", "[::ffff:127.0.0.1]:80", "[fe80::1]:80")
        ),
        (log("loki", "loki-url", "http://[::1]/"), "a socket of the node in the log option loki-url"),
        (log("loki", "loki-tls-key-file", "/k"), "a file of the node in the log option loki-tls-key-file"),
        ("endpoint { ports { target_port: 1 published_port: 22 } }", "port 22/tcp, which is for the nodes' SSH,"),
        (
            "endpoint { ports { target_port: 1 published_port: 7954 } }",
            "port 7954/tcp, which is for volumes between nodes,",
        ),
    ],
)
async def test_only_an_admin_can_add_a_privileged_setting(swarm, text, hold):
    lan = "driver { name: 'macvlan' options { key: 'parent' value: 'eth0' } } ipam { subnet: '192.0.2.0/24' }"
    await swarm.do("", networks.create_network, text_format.Merge(lan, NetworkSpec(annotations=named("lan"))))
    with pytest.raises(PermissionDenied, match=f"^user ann is operator: {hold} needs the role admin$"):
        await swarm.create("ann", "web", text)
    await swarm.create("", "web", text)
    await swarm.update("ann", "web", "replicated { replicas: 3 } stopped: true task { force_update: 1 }")


async def test_an_operator_cannot_publish_the_port_of_the_dashboards_route(swarm):
    await swarm.create("ann", "web", "endpoint { ports { target_port: 80 published_port: 80 } }")
    routed = copy(swarm.store.cluster)
    routed.spec.dashboard.port, routed.spec.dashboard.route = 8443, "admin.example.com"
    await swarm.cluster.put(routed)
    with pytest.raises(PermissionDenied, match="port 443/tcp, which is for the reverse proxy"):
        await swarm.create("ann", "proxy", "endpoint { ports { target_port: 443 published_port: 443 } }")


async def test_a_remote_log_collector_is_not_a_privileged_setting(swarm):
    await swarm.create("ben", "web", log("syslog", "syslog-address", "tcp://logs.example.com"))
    await swarm.create("ben", "api", log("fluentd", "fluentd-address", "192.0.2.1:24224"))


async def test_kernel_settings_that_stay_in_the_container_are_not_privileged(swarm):
    sysctl = "sysctls { key: 'net.core.somaxconn' value: '1024' }"
    ulimits = "ulimits { name: 'nofile' soft: 9 hard: 9 } ulimits { name: 'rtprio' }"
    await swarm.create("ben", "web", f"task {{ container {{ {sysctl} {ulimits} }} }}")


@pytest.mark.parametrize(
    ("text", "field"),
    [
        ("task { container { env: 'A=1' } }", "env"),
        ("task { container { healthcheck { test: ['CMD', 'x'] } } }", "healthcheck.test"),
        ("task { placement { constraints: 'node.role==manager' } }", "placement.constraints"),
        ("annotations { labels { key: 'path' value: '/' } }", "annotations.labels"),
    ],
)
async def test_only_an_admin_can_change_a_privileged_service(swarm, text, field):
    await swarm.create("", "web", BIND)
    with pytest.raises(PermissionDenied, match=f"has a bind mount, so a change of {field} needs the role admin"):
        await swarm.update("ann", "web", text)


async def test_an_operators_failing_update_cannot_roll_back_to_a_privileged_spec(swarm):
    await swarm.create("", "web", BIND)
    await swarm.do("", services.update_service, "web", spec("web"))
    updating = copy(swarm.cluster.service("web"))
    updating.update_status.state = UpdateStatus.STATE_UPDATING
    await swarm.cluster.put(updating)
    failing = "task { container { command: 'false' } } update { failure_action: FAILURE_ACTION_ROLLBACK }"
    assert not (await swarm.update("ann", "web", failing)).previous_spec.task.container.mounts


async def test_a_rollback_needs_the_secrets_of_its_revision(swarm):
    await swarm.secret("", named("key"))
    first = await swarm.create("", "web", "task { container { secrets { secret_name: 'key' } } }")
    await swarm.do("", services.update_service, "web", spec("web"))
    await swarm.do("", secrets_and_configs.remove_file, secrets_and_configs.SECRET, "key")
    with pytest.raises(NotFound, match="secret key not found"):
        await swarm.do("", services.roll_back_service, "web")
    key = await swarm.secret("", named("key"))
    back = await swarm.do("", services.roll_back_service, "web")
    assert back.spec.task.container.secrets[0].secret_id == key.id
    assert back.spec_version != first.spec_version


async def test_new_objects_get_the_label_of_the_operators_stack(swarm):
    web = await swarm.create("ben", "web", volume("data"))
    assert web.spec.annotations.labels[STACK] == web.spec.task.container.mounts[0].volume_labels[STACK] == "shop"
    assert (await swarm.do("ben", services.update_service, "web", spec("web", volume("data")))).spec == web.spec
    assert (await swarm.secret("cy", named("blog_key"))).spec.annotations.labels[STACK] == "blog"
    with pytest.raises(PermissionDenied, match="begin the name of the secret key with one of them"):
        await swarm.secret("cy", named("key"))
    with pytest.raises(PermissionDenied, match="the service web is of the stack bank"):
        await swarm.update("ben", "web", f"annotations {{ labels {{ key: '{STACK}' value: 'bank' }} }}")


async def test_a_secret_that_an_admin_added_is_usable_only_in_that_service(swarm):
    await swarm.secret("", named("key"))
    given = "task { container { secrets { secret_name: 'key' } } }"
    await swarm.create("", "web", given + " endpoint { ports { target_port: 80 published_port: 80 } }", "shop")
    await swarm.update("ben", "web", "task { container { image: 'example.com/app:2' } }")
    with pytest.raises(
        PermissionDenied, match=f"the secret key is of no stack .an admin can share it .* {SHARED}=shop"
    ):
        await swarm.create("ben", "other", given)


@pytest.mark.parametrize(
    ("source", "allowed"),
    [
        *((name, True) for name in ("shop_data", "fresh", "common", "{{.Service.Name}}-{{.Task.Slot}}")),
        *((name, False) for name in ("bank_data", "ledger", "loose", "shop_eu_data", "db-2", "db-{{.Task.Slot}}")),
        *((name, False) for name in ('{{"ledger"}}', 'ban{{"k_x"}}', 'shop_{{"eu_data"}}')),
    ],
)
async def test_an_operator_cannot_mount_a_foreign_volume_unless_it_is_shared(swarm, source, allowed):
    node = copy(swarm.cluster.node("m1"))
    for name, labels in (("ledger", {STACK: "bank"}), ("loose", {}), ("common", {SHARED: "*"}), ("shop_data", {})):
        node.description.volumes.add(name=name, labels=labels)
    await swarm.cluster.put(node)
    await swarm.create("", "db", volume("db-{{.Task.Slot}}"), "bank")
    await swarm.create("", "eu", "", "shop_eu")
    if allowed:
        await swarm.create("ben", "web", volume(source))
    else:
        with pytest.raises(PermissionDenied, match="the volume "):
            await swarm.create("ben", "web", volume(source))


@pytest.mark.parametrize(
    ("host", "path", "allowed"),
    [
        ("shop.example.com", "", True),
        ("bank.example.com", "/shop/cart", True),
        ("a.apps.example.com", "", True),
        ("bank.example.com", "/shopping", False),
        ("bank.example.com", "/shop/pay/card", False),
        ("x.bank.example.com", "", False),
        ("*.example.com", "", False),
        ("", "/login", False),
    ],
)
async def test_a_stacks_operator_cannot_add_routes_that_overlap_another_stacks(swarm, host, path, allowed):
    bank = "routes { host: 'bank.example.com' } routes { host: 'bank.example.com' path: '/shop/pay' }"
    await swarm.create("", "bank", bank + " routes { host: '*.bank.example.com' }", "bank")
    await swarm.create("", "given", "routes { host: 'bank.example.com' path: '/shop' }", "shop")
    shared = f"annotations {{ labels {{ key: '{SHARED}' value: 'shop' }} }}"
    await swarm.create("", "apps", "routes { host: '*.apps.example.com' } " + shared)
    creating = swarm.create("ben", "web", f"routes {{ host: '{host}' path: '{path}' }}")
    if allowed:
        await creating
    else:
        with pytest.raises(PermissionDenied, match="overlaps, is of the stack bank"):
            await creating


async def test_only_users_who_may_mount_a_secret_can_see_its_hash_or_test_a_guess(swarm):
    await swarm.secret("", named("key", "bank", **{FINGERPRINT: "salt:hash"}))
    request = ListSecretsRequest(filters=ListFilters(labels={FINGERPRINT: "salt:hash"}))
    for user, sees in (("viewer", False), ("ben", False), ("ann", True)):
        with swarm.operations.begin(caller_of(Owner(user=user, serial="1"))) as op:
            set_caller(op.caller_in(swarm.store.trial()))
        assert bool((await swarm.cluster.control.ListSecrets(request, None)).secrets) == sees
    set_caller(LOCAL)
    for guess in (b"A=b", b"wrong"):
        with pytest.raises(PermissionDenied, match=r"the secret key is of the stack bank$"):
            await swarm.do(
                "ben", secrets_and_configs.relabel_file, secrets_and_configs.SECRET, "key", SecretSpec(data=guess)
            )


async def test_a_webhook_belongs_to_its_creator_and_is_removed_with_its_service(swarm):
    def hook(service):
        labels = {RECORD: HOOK, HOOK_SERVICE: service.id, HOOK_USER: ""}
        return ConfigSpec(annotations=named(f"{service.id}.hook", "shop", **labels), data=b"hook")

    own, other = await swarm.create("ben", "web"), await swarm.create("", "db", "", "bank")
    with pytest.raises(PermissionDenied, match="the service db is of the stack bank"):
        await swarm.do("ben", secrets_and_configs.create_file, secrets_and_configs.CONFIG, hook(other))
    made = await swarm.do("ben", secrets_and_configs.create_file, secrets_and_configs.CONFIG, hook(own))
    relabelled = await swarm.do("ben", secrets_and_configs.relabel_file, secrets_and_configs.CONFIG, made.id, hook(own))
    assert made.spec.annotations.labels[HOOK_USER] == relabelled.spec.annotations.labels[HOOK_USER] == "ben"
    await swarm.do("ben", services.remove_service, "web")
    assert not list(swarm.store.configs)


async def test_a_change_in_flight_fails_when_its_users_removal_is_applied_first(swarm):
    proposer = HeldProposer(swarm.store)
    removing = asyncio.create_task(Users(swarm.store).RemoveUser(RemoveUserRequest(name="ben"), None))
    await proposer.until_waiting(1)
    creating = asyncio.create_task(swarm.create("ben", "web"))
    await proposer.until_waiting(2)
    proposer.let_go()
    await removing
    with pytest.raises(PermissionDenied, match="user ben was removed"):
        await creating
    assert not list(swarm.store.services)


async def test_only_operators_can_be_limited_to_stacks(swarm):
    request = CreateUserRequest(name="eve", role=UserRole.USER_ROLE_ADMIN, stacks=["shop"])
    with pytest.raises(InvalidArgument, match="stacks are for operators"):
        await Users(swarm.store).CreateUser(request, None)


async def test_the_audit_record_is_committed_with_its_change_and_small_pages_are_merged(swarm):
    for number in range(150):
        await swarm.secret("ben", named(f"key{number}"))
    before = (await swarm.audit.ListAudit(ListAuditRequest(user="ben"), None)).records
    assert [(one.call, one.subject, one.address) for one in before] == [
        ("CreateSecret", f"key{number}", "10.0.0.9") for number in range(150)
    ]
    await swarm.store.update(partial(audit.write, records=[]))
    assert len(swarm.store.audits) == 2
    assert (await swarm.audit.ListAudit(ListAuditRequest(), None)).records == before


class Registry:
    def __init__(self):
        self.asked = []

    async def resolve(self, reference, login):
        self.asked.append((reference, login))
        if "gone" in reference:
            raise Unavailable("no answer")
        return ResolveImageResponse(digest="sha256:" + "1" * 64, platforms=[Platform(os="linux")] * 2)


async def test_a_stored_login_is_used_for_its_own_registry_only(swarm):
    swarm.operations.registry = registry = Registry()
    await swarm.create("", "web", "task { container { registry_auth: 'login' } }")
    same, other = spec("web"), spec("web", "task { container { image: 'gone.example.com/app:1' } }")
    with swarm.operations.begin(LOCAL) as op:
        (warning,) = await op.pin_images([same, other])
    assert registry.asked == [("example.com/app:1", "login"), ("gone.example.com/app:1", "")]
    assert "gone.example.com/app:1 could not be accessed" in warning
    assert (same.task.container.image, len(same.task.placement.platforms)) == (
        "example.com/app:1@sha256:" + "1" * 64,
        1,
    )
    assert (await swarm.do("ann", services.update_service, "web", same)).spec.task.container.registry_auth == "login"
    assert not (await swarm.do("ann", services.update_service, "web", other)).spec.task.container.registry_auth


async def test_manager_owned_secrets_are_audited_and_never_overwrite_user_secrets(swarm):
    await swarm.secret("ben", named("acme.account"))
    secrets = Secrets(swarm.operations, Caller(Kind.CALLER_MANAGER, node_id="m1"))
    await secrets.put(None, "acme.account", b"key", {})
    await secrets.remove([swarm.store.secrets.by_name("acme.account_2")])
    assert [one.spec.data for one in swarm.store.secrets] == [b"A=b"]
    records = (await swarm.audit.ListAudit(ListAuditRequest(), None)).records
    assert [(one.call, one.subject) for one in records if one.who == "node m1"] == [
        ("CreateSecret", "acme.account_2"),
        ("RemoveSecret", "acme.account_2"),
    ]


@pytest.mark.parametrize("address", ["unix://name/run/x", ":24224"])
async def test_a_log_address_without_a_remote_host_is_a_socket_of_the_node(swarm, address):
    [hold] = holds(swarm.store.trial(), LOCAL, spec("web", log("fluentd", "fluentd-address", address)))
    assert hold.startswith("a socket of the node")
