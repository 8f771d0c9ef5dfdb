"""Which admission rule refuses which caller, in which order, and which refusals the audit log has.

A spec begins with every fault, and loses the one that is refused until it passes. The operator ben sends it.
"""

import asyncio
import json

import pytest
from google.protobuf import text_format

from flota.manager.access import audit
from flota.manager.control.servicer import Control
from flota.manager.controllers.stacks import lock
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.operations.admission.admission import RULES
from flota.manager.operations.services import services
from flota.manager.operations.services.rollbacks import rollback_refusal
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, FlotaError, PermissionDenied
from flota.specs.access.ownership import STACK
from flota.stacks.records import pack
from flota.stacks.translation.names import IMAGE
from flota.v1 import control_pb2 as api
from flota.v1 import stack_pb2 as stacks
from flota.v1.audit_pb2 import ListAuditRequest
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from tests.unit.manager.control.users import act_as, copy, spec

OWN = f"volume_labels {{ key: '{STACK}' value: 'shop' }}"


def container(text):
    return f"task {{ container {{ {text} }} }}"


def volume(name, more=OWN):
    return container(f"mounts {{ type: TYPE_VOLUME source: '{name}' target: '/{name}' {more} }}")


# For each fault, what it adds to a spec, and words of its refusal.
FAULTS = {
    "size": (container(" ".join(f"env: 'V{n}={'x' * 100_000}'" for n in range(3))), "too large"),
    "valid": (container("dir: 'srv'"), "working directory"),
    "templates": (container("hostname: '{{range 100000}}{{end}}a'"), "steps"),
    "rights": (container("mounts { type: TYPE_BIND source: '/srv' target: '/srv' }"), "needs the role admin"),
    "files": (container("image: 'example.com/app:2'"), "a new image"),
    "registry": (container("image: 'elsewhere.org/app:1'"), "allows images from"),
    "cycle": ("depends_on { service: 'shop_db' }", "depends on"),
    "port": ("endpoint { ports { target_port: 80 published_port: 8081 } }", "already in use"),
    "route": ("routes { host: 'a.example.com' port: 80 }", "leads to service"),
    "split": (volume("shop_uploads") + " replicated { replicas: 2 }", "own node's volume"),
    "writer": (volume("shop_rows"), "the file has lost"),
    "external": (volume("shop_typo", ""), "exists on no node"),
    "quota": ("task { resources { reservations { nano_cpus: 3000000000 } } }", "the quota is"),
}


def of_shop(name, *texts):
    made = spec(name, stack="shop")
    for text in texts:
        text_format.Merge(text, made)
    made.annotations.labels[IMAGE] = made.task.container.image
    return made


class Callers:
    """Each method asks for `wanted` as one interface does. It is an update if the service exists."""

    def __init__(self, swarm):
        self.swarm, self.store, cluster = swarm, swarm.store, swarm.cluster
        self.control = Control(self.store, cluster.clock, cluster.random, list, operations=swarm.operations)

    def _request(self, wanted, **fields):
        if (stored := self.store.services.by_name(wanted.annotations.name)) is None:
            return "create_service", api.CreateServiceRequest(spec=wanted, **fields)
        return "update_service", api.UpdateServiceRequest(
            service_id=stored.id, version=stored.meta.version, spec=wanted, **fields
        )

    async def edit(self, wanted, **fields):
        word, request = self._request(wanted, **fields)
        await (self.control.CreateService if word == "create_service" else self.control.UpdateService)(request, None)

    async def dry_run(self, wanted, check=None, **fields):
        word, request = self._request(wanted, **fields)
        await self.control.CheckChanges(api.CheckChangesRequest(changes=[{word: request}], **check or {}), None)

    async def button(self, wanted):
        await self.dry_run(wanted, {"is_attempt": True})

    async def docker(self, wanted):
        as_given = json.dumps({"shared": [], "deployed_at": 1}).encode()
        fields = {"as_given": as_given, "deployed_services": [wanted.annotations.name]}
        await self.dry_run(wanted, {"from_file": True, "is_attempt": True}, **fields)
        await self.edit(wanted, **fields)

    async def migration(self, wanted):
        await self.edit(wanted, defers_ports=True)

    def _input(self, wanted):
        return stacks.DeployInput(spec={"services": [wanted]}, resolve_image="never")

    async def deploy(self, wanted):
        await self.control.ApplyStack(stacks.ApplyStackRequest(name="shop", input=self._input(wanted)), None)

    async def plan(self, wanted, **fields):
        request = stacks.PlanStackRequest(name="shop", input=self._input(wanted), **fields)
        for step in (await self.control.PlanStack(request, None)).plan.steps:
            if step.action == "refuse":
                raise FailedPrecondition(step.note)

    async def deploy_button(self, wanted):
        await self.plan(wanted, is_attempt=True)

    async def commit(self, wanted):
        """Submit a deploy outside any RPC, as a followed stack does."""
        followers = lock.Followers(self.store, self.swarm.cluster.clock)
        with self.swarm.operations.begin(current_caller()) as op:
            submission = Submission(self.store, op, followers, "ApplyStack", "shop", op.new_id(), stacks.RunOptions())
            await submission.deploy(self._input(wanted), "commit")

    async def _with_previous(self, wanted):
        service = copy(self.swarm.cluster.service(wanted.annotations.name))
        service.previous_spec.CopyFrom(wanted)
        await self.swarm.cluster.put(service)
        return self.swarm.cluster.service(wanted.annotations.name)

    async def service_rollback(self, wanted):
        await self._with_previous(wanted)
        await self.edit(wanted, rollback=api.UpdateServiceRequest.ROLLBACK_PREVIOUS)

    async def failed_update(self, wanted):
        if why := rollback_refusal(self.swarm.operations, await self._with_previous(wanted)):
            raise FailedPrecondition(why)

    async def release_rollback(self, wanted):
        id = self.swarm.cluster.service(wanted.annotations.name).id
        await self.swarm.do("ben", lambda tx, op: services.restore_service(tx, op, id, wanted, None, is_by_hand=True))

    async def stack_rollback(self, wanted):
        number = len(self.store.stack_revisions) + 1
        content = pack(stacks.StackRevision(stack="shop", revision=number, services=[wanted, self.db]))
        await self.swarm.cluster.put(
            stacks.StoredRevision(id=str(number), stack="shop", number=number, content=content)
        )
        await self.control.RollbackStack(stacks.RollbackStackRequest(name="shop", revision=number), None)


@pytest.fixture
async def callers(swarm):
    """Two nodes, and the services shop_db and shop_web. The only task of shop_web has files in its image's VOLUME."""
    made = Callers(swarm)
    await swarm.cluster.add_node("w1")
    await swarm.create("", "other", FAULTS["port"][0] + FAULTS["route"][0], "shop")
    made.db = of_shop("shop_db", volume("shop_rows"), "depends_on { service: 'shop_web' }")
    made.db.depends_on.add(service="shop_new")
    for one in (of_shop("shop_web"), made.db):
        await swarm.do("ben", services.create_service, one)
    task = copy(swarm.store.tasks.get((await swarm.cluster.add_task("shop_web", 1, "m1")).id))
    task.status.container.kept_volumes["/var/www/html"] = f"{task.id}/volumes/0"
    task.status.container.held_volumes.append("/var/www/html")
    await swarm.cluster.put(task)
    cluster = copy(swarm.store.cluster)
    cluster.users["ben"].quota.nano_cpus = 2 * 10**9
    cluster.spec.allowed_registries.append("example.com")
    await swarm.cluster.put(cluster)
    return made


async def refusals(callers, caller, name):
    faults, found = dict(FAULTS), []
    # A second replica of shop_web would lose its files.
    del faults["split" if name == "shop_web" else "files"]
    act_as(callers.swarm, "ben")
    while True:
        wanted = of_shop(name, *(text for text, _ in faults.values()))
        [error] = await asyncio.gather(getattr(callers, caller)(wanted), return_exceptions=True)
        if error is None:
            return " ".join(found)
        named = [fault for fault, (_, words) in faults.items() if words in str(error)]
        assert named, repr(error)
        found.append(named[0])
        del faults[named[0]]


SHARED = "rights registry cycle port route"


@pytest.mark.parametrize(
    ("caller", "expected"),
    [
        ("edit", f"size valid templates {SHARED} quota split"),
        ("dry_run", f"size valid templates {SHARED} quota split"),
        ("docker", f"size valid templates {SHARED} quota split external"),
        ("migration", f"size valid templates {SHARED} quota"),
        ("deploy", f"valid external writer size templates {SHARED} split quota"),
        ("plan", f"valid external writer size templates {SHARED} split quota"),
        ("commit", f"valid external writer size templates {SHARED} split quota"),
        ("stack_rollback", f"valid {SHARED}"),
    ],
)
async def test_the_refusals_of_a_new_service(callers, caller, expected):
    assert await refusals(callers, caller, "shop_new") == expected


@pytest.mark.parametrize(
    ("caller", "expected"),
    [
        ("edit", f"size valid templates {SHARED} files quota"),
        ("dry_run", f"size valid templates {SHARED} files quota"),
        ("docker", f"size valid templates {SHARED} files quota external"),
        ("deploy", f"valid external size templates {SHARED} files quota"),
        ("plan", f"valid external size templates {SHARED} files quota"),
        ("stack_rollback", f"valid {SHARED}"),
        ("release_rollback", f"valid {SHARED}"),
        ("service_rollback", SHARED),
        ("failed_update", "registry port route"),
    ],
)
async def test_the_refusals_of_an_update(callers, caller, expected):
    assert await refusals(callers, caller, "shop_web") == expected


@pytest.mark.parametrize("caller", ["edit", "deploy", "service_rollback", "release_rollback", "stack_rollback"])
async def test_only_a_rollback_may_split_a_volume(callers, caller):
    act_as(callers.swarm, "")
    asking = getattr(callers, caller)(of_shop("other", FAULTS["split"][0]))
    [result] = await asyncio.gather(asking, return_exceptions=True)
    assert result is None if "rollback" in caller else FAULTS["split"][1] in str(result)


@pytest.mark.parametrize("caller", ["edit", "dry_run", "docker", "deploy", "commit"])
@pytest.mark.parametrize("shared", [[], ["/srv"]])
async def test_the_nodes_are_asked_whether_a_new_service_could_fail_over(callers, caller, shared):
    async def check(node, task):
        return CheckTaskResponse(shared_sources=shared)

    act_as(callers.swarm, "")
    callers.swarm.operations.check_task = check
    copied = volume("shop_data", f"{OWN} volume_copies: 2 volume_on_loss: ON_LOSS_COPY")
    asking = getattr(callers, caller)(of_shop("shop_new", copied, FAULTS["rights"][0]))
    [result] = await asyncio.gather(asking, return_exceptions=True)
    assert result is None if shared else "could never fail over" in str(result)


async def recorded_refusals(swarm, monkeypatch):
    """Return the audit log's refusals, after its loop has written all that were reported."""
    monkeypatch.setattr(audit, "_BATCH_DELAY", 0)
    swarm.audit.failed(current_caller(), audit.Action("Last", ""), "last")
    writing = asyncio.create_task(swarm.audit.run())
    with swarm.store.watch("audit_page") as pages:
        await pages.next()
    writing.cancel()
    records = (await swarm.audit.ListAudit(ListAuditRequest(), None)).records
    *found, last = [record for record in records if record.error]
    assert last.call == "Last"
    return found


@pytest.mark.parametrize(
    ("caller", "fault", "name", "expected"),
    [
        ("button", "quota", "shop_web", "user ben: UpdateService shop_web"),
        ("button", "split", "shop_new", "user ben: CreateService shop_new"),
        ("docker", "external", "shop_web", "user ben: UpdateService shop_web"),
        ("deploy_button", "quota", "shop_web", "user ben: ApplyStack shop"),
        ("deploy_button", "writer", "shop_new", "user ben: ApplyStack shop"),
        *(
            ("commit", fault, "shop_new", "user ben: ApplyStack shop")
            for fault in ("external", "writer", "port", "quota")
        ),
        ("failed_update", "port", "shop_web", "leader: RollbackService shop_web"),
        ("dry_run", "quota", "shop_web", ""),
        ("plan", "quota", "shop_web", ""),
        ("plan", "writer", "shop_new", ""),
    ],
)
async def test_a_refused_attempt_has_one_record_and_a_preview_has_none(
    callers, monkeypatch, caller, fault, name, expected
):
    act_as(callers.swarm, "ben")
    text, words = FAULTS[fault]
    with pytest.raises(FlotaError, match=words):
        await getattr(callers, caller)(of_shop(name, text))
    records = await recorded_refusals(callers.swarm, monkeypatch)
    assert "; ".join(f"{one.who}: {one.call} {one.subject}" for one in records) == expected
    assert all(words in one.error for one in records)


@pytest.mark.parametrize("file", [["shop_new"], ["shop_new", "shop_db"]])
async def test_dockers_waiting_service_is_judged_with_its_whole_file(callers, monkeypatch, file):
    act_as(callers.swarm, "ben")
    await callers.edit(of_shop("shop_new", FAULTS["writer"][0]), deployed_services=["shop_new"])
    id = callers.swarm.cluster.service("shop_new").id
    request = api.CheckChangesRequest(waiting_service_id=id, deployed_services=file, is_attempt=True)
    await asyncio.gather(callers.control.CheckChanges(request, None), return_exceptions=True)
    records = [(one.call, one.subject) for one in await recorded_refusals(callers.swarm, monkeypatch)]
    assert records == ([] if "shop_db" in file else [("CreateService", "shop_new")])
    act_as(callers.swarm, "ben")
    await callers.swarm.create("", "blog_web", stack="blog")
    request.waiting_service_id = callers.swarm.cluster.service("blog_web").id
    with pytest.raises(PermissionDenied):
        await callers.control.CheckChanges(request, None)


def test_each_stage_has_its_rules_together_and_in_its_place():
    stages = [rule.stage.value for rule in RULES]
    assert stages == sorted(stages)
