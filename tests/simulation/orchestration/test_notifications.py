"""Notifications on virtual time, with the real store, conditions and loop, and a fake receiver."""

import asyncio
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from flota.manager.controllers.notifications import outbox
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.manager.operations.swarm import notifiers
from flota.rpc.errors import AlreadyExists, FailedPrecondition, PermissionDenied
from flota.specs.routing.reverse_proxy import CERTIFICATE, PURPOSE
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.objects_pb2 import Node, Secret
from flota.v1.types_pb2 import NodePressure, NodeState
from flota.v1.users_pb2 import User, UserRole
from tests.simulation.orchestration.receiver import DOWN, READY, notified, set_state
from tests.simulation.orchestration.scheduled import HOURLY, change_cluster
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow

BAD = 'task { container { image: "bad" } }'


@pytest.mark.parametrize("seed", seeds(1))
@on_virtual_time
async def test_a_lost_node_and_its_return_are_each_reported_once_despite_failovers(seed):
    async with notified(seed=seed) as (world, receiver):

        async def leaders_change():
            for _ in range(40):
                await asyncio.sleep(world.rng.uniform(0, 6))
                receiver.lead()

        await set_state(world, DOWN)
        await asyncio.sleep(5)
        await set_state(world, READY)
        await leaders_change()
        assert not receiver.take(), "a hiccup is no news"
        await set_state(world, DOWN)
        await leaders_change()
        (line,) = receiver.take()
        assert line.startswith("node node1 is lost: unreachable since 2026-01-01 00:0")
        await set_state(world, NodeState.NODE_STATE_UNKNOWN)
        await leaders_change()
        assert not receiver.take(), "not heard of is not back"
        await set_state(world, READY)
        await leaders_change()
        assert receiver.take() == [f"Resolved: {line}"]


@on_virtual_time
async def test_notifications_about_a_flapping_node_are_rate_limited():
    async with notified() as (world, receiver):
        for _ in range(20):
            await set_state(world, DOWN)
            await asyncio.sleep(20)
            await set_state(world, READY)
            await asyncio.sleep(20)
        assert len(receiver.take()) == 1
        for _ in range(40):
            await set_state(world, DOWN)
            await asyncio.sleep(45)
            await set_state(world, READY)
            await asyncio.sleep(45)
            receiver.lead()
        assert len(receiver.messages) <= outbox.BURST + 3600 / outbox.PERIOD
        await asyncio.sleep(outbox.PERIOD)
        lines = receiver.take()
        assert [line.startswith("Resolved") for line in lines] == [True, False] * 39 + [True]


@on_virtual_time
async def test_hundreds_of_lost_nodes_are_summarized_in_one_message():
    async with notified("node") as (world, receiver):
        nodes = [Node(id=f"n{number}") for number in range(300)]
        for node in nodes:
            node.status.state, node.status.silent_since.seconds = DOWN, 1
        await world.store.update(lambda tx: [tx.create(node) for node in nodes])
        await asyncio.sleep(600)
        (message,) = receiver.messages
        assert (message.title, len(receiver.take())) == ("flota: 101 new", 21)


@on_virtual_time
async def test_a_failed_delivery_is_retried_and_does_not_block_other_receivers():
    async with notified() as (world, receiver):
        await world.do(notifiers.create_notifier, "n0", "", "json://hangs", ())
        await set_state(world, DOWN)
        await asyncio.sleep(20)
        assert len(receiver.take()) == 1
        await world.do(notifiers.remove_notifier, "json-2")
        receiver.error, receiver.attempts = "status 500", 0
        for state in (READY, DOWN):
            await set_state(world, state)
            await asyncio.sleep(1800)
            receiver.lead()
        assert world.store.notifiers.get("n1").error == "status 500"
        assert 5 < receiver.attempts < 15
        receiver.error = ""
        await asyncio.sleep(700)
        assert [line.split()[0] for line in receiver.take()] == ["Resolved:", "node"]
        assert not world.store.notifiers.get("n1").error


@on_virtual_time
async def test_a_service_with_missing_replicas_is_reported():
    async with notified("replicas") as (world, receiver):
        world.lasts = 1e6
        await world.add("replicated { replicas: 3 } task { placement { max_replicas: 1 } }", "web")
        await world.add("stopped: true", "stopped")
        await world.add('muted: true task { placement { constraints: "node.labels.none==such" } }', "muted")
        await world.add(HOURLY)
        await asyncio.sleep(50)
        assert not receiver.take()
        await asyncio.sleep(600)
        (line,) = receiver.take()
        assert line.startswith("service web has 2 of 3 replicas: no suitable node")
        await world.add_node()
        await asyncio.sleep(60)
        assert receiver.take() == [f"Resolved: {line}"]


@on_virtual_time
async def test_each_deploy_that_is_rolled_back_is_reported_until_one_succeeds():
    async with notified("deploy") as (world, receiver):
        world.lifetime = lambda id: 1 if world.store.tasks.get(id).spec.container.image == "bad" else None
        await world.add("update { failure_action: FAILURE_ACTION_ROLLBACK }", "web")
        for _ in range(2):
            await asyncio.sleep(20)
            await world.edit(BAD, "web")
            await asyncio.sleep(600)
            (line,) = receiver.take()
            assert line.startswith("the update of service web was rolled back: ")
        await world.edit('task { container { image: "app:2" } }', "web")
        await asyncio.sleep(100)
        assert receiver.take() == [f"Resolved: {line}"]
        await world.do(services.roll_back_service, "web")
        await asyncio.sleep(100)
        assert not receiver.take(), "a rollback by hand is no failure"


@on_virtual_time
async def test_a_repeatedly_failing_or_hanging_job_is_reported_once():
    async with notified("run") as (world, receiver):
        await world.add(f"{HOURLY} {BAD}")
        await world.until_time("04:30:00")
        (line,) = receiver.take()
        assert line.startswith("run 2026-01-01T01:00:00Z of job job failed: ")
        await world.edit('task { container { image: "app:2" } }')
        await world.until_time("05:30:00")
        assert receiver.take() == [f"Resolved: {line}"]
        world.lasts = 1e6
        await world.until_time("09:30:00")
        assert receiver.take() == ["run 2026-01-01T06:00:00Z of job job does not end, and later runs are skipped"]


@on_virtual_time
async def test_a_backup_that_is_overdue_and_then_fails_is_one_alert():
    async with notified("backup") as (world, receiver):
        await world.store.update(lambda tx: tx.create(BackupStatus(id="b1")))
        for fields in ({"overdue": True}, {"error": "no space left"}, {}):
            meta = world.store.backup_statuses.get("b1").meta
            status = BackupStatus(id="b1", meta=meta, volume="db", target="nas", **fields)
            await world.store.update(lambda tx, status=status: tx.update(status))
            await asyncio.sleep(100)
        begun, over = receiver.take()
        assert begun.startswith("the backup of volume db to nas is overdue")
        assert over == f"Resolved: {begun}"


@on_virtual_time
async def test_a_notifier_receives_only_its_subscribed_topic():
    async with notified("disk") as (world, receiver):
        first, second = world.agents
        await set_state(world, DOWN, second)
        await world.change_node(first, lambda node: node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK))
        await asyncio.sleep(100)
        await world.change_node(first, lambda node: node.description.ClearField("pressures"))
        await asyncio.sleep(100)
        line = "the disk of node node1 is nearly full: it gets no new tasks"
        assert receiver.take() == [line, f"Resolved: {line}"]


@on_virtual_time
async def test_an_expiring_certificate_is_reported_without_a_store_change():
    async with notified("certificate") as (world, receiver):
        world.lasts = 1e6

        async def store(name, hours):
            secret = Secret(id=name)
            secret.spec.annotations.name, secret.spec.annotations.labels[PURPOSE] = name, CERTIFICATE
            secret.spec.data = certificate("shop.example.com", world.clock.now(), world.clock.now() + hours * 3600)
            await world.store.update(lambda tx: tx.create(secret))

        await store("shop", 4)
        await world.add('routes { host: "shop.example.com" }', "web")
        await world.until_time("02:00:00")
        assert not receiver.take()
        await world.until_time("04:00:00")
        assert receiver.take() == ["the certificate shop for shop.example.com ends 2026-01-01 04:01:00 UTC"]
        await store("next", 2000)
        await asyncio.sleep(100)
        assert [line[:30] for line in receiver.take()] == ["Resolved: the certificate shop"]


def certificate(host, begin, end):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={host}")
    made = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime.fromtimestamp(begin, UTC), datetime.fromtimestamp(end, UTC)
    ).add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return made.sign(key, hashes.SHA256()).public_bytes(pem) + private


@on_virtual_time
async def test_a_notifier_url_is_a_secret_that_only_admins_can_use():
    async with notified() as (world, _):
        for name, role in (("ann", UserRole.USER_ROLE_ADMIN), ("ben", UserRole.USER_ROLE_OPERATOR)):
            user = User(name=name, role=role, serial="1")
            await change_cluster(world, lambda cluster, user=user: cluster.users[user.name].CopyFrom(user))
        with pytest.raises(PermissionDenied):
            await world.do(notifiers.create_notifier, "n2", "", "json://ben", (), user="ben")
        with pytest.raises(PermissionDenied):
            await world.add('task { container { secrets { secret_name: "notify-json" } } }', user="ben")
        with pytest.raises(FailedPrecondition, match="flota notify rm json"):
            await world.do(secrets_and_configs.remove_file, secrets_and_configs.SECRET, "notify-json")
        with pytest.raises(AlreadyExists, match="notifier json has this URL"):
            await world.do(notifiers.create_notifier, "n2", "", "json://receiver", ())
        await world.do(notifiers.remove_notifier, "json")
        assert not len(world.store.secrets)


@on_virtual_time
async def test_a_message_that_is_refused_for_good_is_a_problem_for_a_day_and_blocks_no_later_one():
    async with notified("node") as (world, receiver):
        receiver.error = outbox.Rejection("error=400")
        await set_state(world, DOWN)
        await asyncio.sleep(300)
        assert receiver.attempts == 1
        receiver.error = ""
        await set_state(world, READY)
        await asyncio.sleep(300)
        assert [line.partition(":")[0] for line in receiver.take()] == ["Resolved"]
        (problem,) = await found(world.store, world.clock.now(), "notifier-failing")
        assert "has refused a message, which is dropped (1 so far): error=400; it was not told: node " in problem.text
        assert not await found(world.store, world.clock.now() + 86400, "notifier-failing")
