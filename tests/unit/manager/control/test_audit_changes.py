"""The audit log shows changed fields, hides values that may be confidential, and omits no-op calls."""

import pytest

from flota.client.text.formatting import change_text
from flota.manager.access import audit, audit_changes
from flota.manager.access.users import Users
from flota.manager.operations.admission.proposal import Origin
from flota.manager.operations.services import services
from flota.manager.operations.swarm import git_sync
from flota.manager.store.transaction import Write
from flota.rpc.auth.callers import LOCAL
from flota.rpc.contract import methods
from flota.v1.audit_pb2 import ListAuditRequest
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.control_pb2 import UpdateClusterRequest, UpdateNodeRequest
from flota.v1.following_pb2 import FollowSpec
from flota.v1.objects_pb2 import Cluster, Secret, Service
from flota.v1.users_pb2 import UpdateUserRequest, UserRole
from tests.unit.manager.control.users import copy, named, spec


async def logged(swarm):
    await swarm.store.update(lambda tx: audit.write(tx, swarm.audit._waiting))
    swarm.audit._waiting.clear()
    records = (await swarm.audit.ListAudit(ListAuditRequest(), None)).records
    return [(one.call, *map(change_text, one.changes)) for one in records]


async def call(swarm, servicer, path, request):
    end = swarm.audit.note(methods()[f"/flota.v1.{path}"], LOCAL, request)
    await getattr(servicer, path.partition("/")[2])(request, None)
    end("")


async def test_only_the_effective_actions_of_a_transaction_are_recorded(swarm):
    for name in ("db", "web"):
        await swarm.create("", name, "replicated { replicas: 1 } task { container { env: ['A=1', 'B=2'] } }")
    web = spec("web", "replicated { replicas: 3 } task { container { image: 'b:2' env: ['A=1', 'B=3', 'C=4'] } }")

    def deploy(tx, op):
        services.update_service(tx, op, "db", swarm.cluster.service("db").spec, origin=Origin(as_given=b"{}"))
        services.update_service(tx, op, "web", web)

    await swarm.do("", deploy)
    assert (await logged(swarm))[2:] == [
        (
            "UpdateService",
            "task.container.image: example.com/app:1 → b:2",
            "task.container.env[B]: (hidden) → (hidden)",
            "task.container.env[C]: (none) → (hidden)",
            "replicated.replicas: 1 → 3",
        )
    ]


async def test_calls_that_are_repeated_are_recorded_once(swarm):
    await swarm.create("", "web")
    control, node_id = swarm.cluster.control, swarm.cluster.node("m1").id
    for _ in range(2):
        await call(
            swarm, Users(swarm.store), "Users/UpdateUser", UpdateUserRequest(name="ann", role=UserRole.USER_ROLE_ADMIN)
        )
        node, cluster, web = copy(swarm.cluster.node("m1")), copy(swarm.store.cluster), swarm.cluster.service("web")
        node.spec.annotations.labels["disk"] = "ssd"
        await call(
            swarm,
            control,
            "Control/UpdateNode",
            UpdateNodeRequest(node_id=node_id, spec=node.spec, version=node.meta.version),
        )
        cluster.spec.trusted_proxies[:] = ["10.0.0.0/8"]
        await call(
            swarm,
            control,
            "Control/UpdateCluster",
            UpdateClusterRequest(spec=cluster.spec, version=cluster.meta.version),
        )
        end = swarm.audit.note(methods()["/flota.v1.Control/UpdateService"], LOCAL, None)
        await swarm.do("", services.update_service, "web", web.spec)
        end("")
    assert (await logged(swarm))[1:] == [
        ("UpdateUser", "users[ann].role: operator → admin"),
        ("UpdateNode", "annotations.labels[disk]: (none) → ssd"),
        ("UpdateCluster", "trusted_proxies: (none) → 10.0.0.0/8"),
    ]


async def test_a_followed_stacks_url_is_recorded_without_credentials(swarm):
    for url in ("git://example.com/a", "https://ann:s3/c@ret@example.com/b?token=s3cret"):
        await swarm.do("", git_sync.follow, "shop", FollowSpec(url=url))
    assert (await logged(swarm))[1] == ("FollowStack", "url: git://example.com/a → https://***@example.com/b")


SECRET_SPEC = """
annotations { labels { key: 'traefik.http.middlewares.a.basicauth.users' value: 's3cret' } }
task { container { args: 's3cret' env: 'A=s3cret' registry_auth: 's3cret' healthcheck { test: 's3cret' } }
  log_driver { options { key: 'splunk-token' value: 's3cret' } } }
routes { users: 'ann:s3cret' auth: 'http://a:s3cret@b/' request_headers { key: 'Authorization' value: 's3cret' } }
backups { before: 's3cret' }
"""


@pytest.mark.parametrize(
    "new",
    [
        Service(spec=spec("", SECRET_SPEC)),
        Secret(spec={"data": b"s3cret", "annotations": named("", hash="s3cret")}),
        BackupTarget(url="rest:https://ann:s3cret@example.com/"),
        Cluster(
            spec={"dashboard": {"sign_on": {"client_secret": "s3cret"}}, "registry_mirrors": ["https://a:s3cret@b"]},
            root_ca={"join_tokens": {"worker": "s3cret"}},
            unlock_key=b"s3cret",
            users={"ann": {"serial": "s3cret", "invitation": {"secret_hash": b"s3cret"}}},
        ),
    ],
)
def test_no_credential_is_shown(new, monkeypatch):
    monkeypatch.setattr(audit_changes, "MAX_BYTES", 10_000)
    changes = audit_changes.changes_of([Write(type(new)(), new), Write(new, type(new)())])
    assert changes
    assert "s3cret" not in str(changes)


def test_a_record_has_a_limited_size():
    new = spec("web", "task { container {" + " ".join(f"env: '{'€' * 500}{n}=1'" for n in range(1000)) + "} }")
    changes = audit_changes.changes_of([Write(Service(spec=spec("web")), Service(spec=new))])
    assert changes[-1].field == audit_changes.MORE
    assert sum(one.ByteSize() for one in changes[:-1]) <= audit_changes.MAX_BYTES


def test_the_fields_that_are_shown_exist():
    for name in audit_changes.PUBLIC_TEXT | audit_changes.URLS:
        Cluster.DESCRIPTOR.file.pool.FindFieldByName(name)


def test_many_changes_of_one_field_do_not_hide_the_others():
    new = Service()
    new.spec.task.container.env.extend(f"V{number}=1" for number in range(100))
    new.spec.task.container.capability_add.append("CAP_SYS_ADMIN")
    new.spec.replicated.replicas = 2
    fields = [change.field for change in audit_changes.changes_of([Write(Service(), new)])]
    assert {"task.container.env[V0]", "task.container.capability_add", "replicated.replicas"} < set(fields)
    assert fields[-1] == audit_changes.MORE


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("cannot read 'https://h/r?token=abc': refused", "cannot read 'https://h/r?***': refused"),
        ("invalid URL 's3:https://key:abc@h/b'", "invalid URL 's3:https://***@h/b'"),
        ("invalid image 'user:abc@h:5000/app'", "invalid image '***@h:5000/app'"),
        ("invalid image 'app:1@sha256:12'; did you mean 'a'?", "invalid image 'app:1@sha256:12'; did you mean 'a'?"),
    ],
)
def test_a_refusal_is_recorded_without_credentials(error, shown):
    assert audit_changes.hide_credentials(error) == shown


def changes_between(old, new):
    write = Write(Service(spec=spec("web", old)), Service(spec=spec("web", new)))
    return [change_text(change) for change in audit_changes.changes_of([write])]


def test_a_removed_setting_is_recorded_with_its_former_value():
    assert changes_between("replicated { replicas: 2 }", "") == ["replicated.replicas: 2 → (none)"]


def test_only_the_removed_element_of_a_list_is_recorded():
    first, second = "routes { host: 'a.example.com' }", "routes { host: 'b.example.com' }"
    assert changes_between(first + second, second) == ["routes[0].host: a.example.com → (none)"]


def test_a_long_value_is_truncated_instead_of_left_out():
    [change] = changes_between("", f"task {{ container {{ dir: '{'x' * 1000}' }} }}")
    assert change == f"task.container.dir: (none) → {'x' * 159}…"


def test_a_time_is_recorded_as_one_value():
    old, new = (Cluster(users={"ann": {"expires_at": {"seconds": seconds}}}) for seconds in (1, 2))
    assert list(map(change_text, audit_changes.changes_of([Write(old, new)]))) == ["users[ann].expires_at: 1 → 2"]
