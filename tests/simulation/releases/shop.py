"""A sample stack, and a simulated cluster that runs it. Three invariants are checked after every transaction."""

import asyncio
from dataclasses import dataclass

from flota.manager.clocks.clock import seconds
from flota.specs.task_states import is_release
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.followed import Followed, Servers, digest

# The services that run the team's code, and need its migration.
APPLICATION = ("web", "worker", "report")
_ON_FIRST_NODE = "placement: {constraints: [node.hostname==node1]}"
_MIGRATION_SECONDS, _REPORT_SECONDS, _CRASH_SECONDS = 25.0, 5.0, 1.0


class Violation(AssertionError):
    """An invariant does not hold. The message begins with its name."""


@dataclass(frozen=True)
class Layout:
    """How a team writes its Compose file and follows it."""

    # Whether the migration is a separate job, rather than the release command of web.
    migrates_by_job: bool
    # Whether the worker names the service that migrates in `depends_on`.
    worker_depends: bool
    # "", or what a canary does when it gets too few requests: continue or pause.
    canary: str
    failure_action: str
    holds_failures: bool
    undo_drift: bool


@dataclass(frozen=True)
class Commit:
    code: int = 1
    database: int = 1
    # The part that fails: "migration", "web", "worker", "database" or "file". Empty for a good commit.
    flaw: str = ""

    @property
    def app_image(self):
        return f"app:{self.code}" + (f"-{self.flaw}" if self.flaw in ("migration", "web", "worker") else "")

    @property
    def images(self):
        database = f"db:{self.database}" + ("-broken" if self.flaw == "database" else "")
        return dict.fromkeys(APPLICATION, self.app_image) | {"db": database}

    def text(self, layout):
        image, update = f'image: "{self.app_image}"', f"update_config: {{failure_action: {layout.failure_action}}}"
        migrated = "{migrate: {condition: service_completed_successfully}}" if layout.migrates_by_job else "[web]"
        extension = ["routes: [shop.test]"]
        extension += [] if layout.migrates_by_job else ["release_command: migrate"]
        extension += [f"canary: '10%:90s', canary_too_few: {layout.canary}"] if layout.canary else []
        job = "deploy: {mode: replicated-job, restart_policy: {condition: none}}"
        services = [
            f'db: {{image: "{self.images["db"]}", volumes: ["data:/data"], deploy: {{{_ON_FIRST_NODE}}}}}',
            *([f"migrate: {{{image}, depends_on: [db], {job}}}"] if layout.migrates_by_job else []),
            f"web: {{{image}, depends_on: {migrated if layout.migrates_by_job else '[db]'}, "
            f"deploy: {{replicas: 2, {update}}}, x-flota: {{{', '.join(extension)}}}}}",
            f"worker: {{{image}, depends_on: {migrated if layout.worker_depends else '[db]'}, deploy: {{{update}}}}}",
            f"report: {{{image}, {job}, x-flota: {{schedule: '0 */2 * * *'}}}}",
            f'cache: {{image: "cache:latest", user: "{"$UNSET" if self.flaw == "file" else "cache"}", '
            "x-flota: {follow_image: true}}",
        ]
        return "services:\n" + "".join(f"  {line}\n" for line in services) + "volumes: {data: }\n"


class Registry(Servers):
    """A registry in which only the cache image's tag gets new digests."""

    async def resolve(self, reference, registry_auth):
        moving = await super().resolve(reference, registry_auth)
        return moving if reference.startswith("cache") else ResolveImageResponse(digest=digest(reference))


def name_of(task):
    return task.service_annotations.name.removeprefix("shop_")


def tag_of(spec):
    """The image of a task's spec, without its digest."""
    return spec.container.image.partition("@")[0]


def _migrates(task):
    return is_release(task) or name_of(task) == "migrate"


class Shop(Followed):
    """A world that checks the invariants against the programs' real behavior, not against flota's reported state."""

    def __post_init__(self):
        super().__post_init__()
        self.servers = self.operations.registry = Registry()
        self.migrated, self.data_format = set(), 0
        # The services that a user has stopped.
        self.stopped = set()
        self.bad_digests = ()
        self.violation, self.diary = None, []
        self._started = set()
        # The rules of other simulations do not know canaries and release commands.
        self.ledger._after_each = self._observe

    def lifetime(self, task_id):
        task = self.store.tasks.get(task_id)
        if _migrates(task):
            lasts = _MIGRATION_SECONDS
        elif name_of(task) == "report":
            lasts = _REPORT_SECONDS
        elif self._crashes(task):
            lasts = _CRASH_SECONDS
        else:
            return None
        return seconds(task.running_since) + lasts - self.clock.now()

    def _crashes(self, task):
        is_flawed = tag_of(task.spec).endswith((f"-{name_of(task)}", "-broken"))
        return is_flawed or task.spec.container.image.endswith(self.bad_digests)

    def end_of(self, task_id):
        task = self.store.tasks.get(task_id)
        if _migrates(task) and not tag_of(task.spec).endswith("-migration"):
            self.migrated.add(tag_of(task.spec))
        elif name_of(task) != "report":
            return TaskState.TASK_STATE_FAILED
        return TaskState.TASK_STATE_COMPLETE

    def require(self, condition, invariant, text):
        """Record the first violation. `pass_time` raises it, outside of the transaction that caused it."""
        if not condition and self.violation is None:
            self.violation = Violation("\n".join([f"{invariant}: {text}", *self.diary[-25:], self.snapshot()]))

    def note(self, text):
        self.diary.append(f"{self.clock.now() % (7 * 86400):7.0f} {text}")

    async def pass_time(self, seconds):
        await asyncio.sleep(seconds)
        if self.violation is not None:
            raise self.violation

    def _observe(self):
        for id in {id for agent in self.agents.values() for id in agent.running} - self._started:
            self._started.add(id)
            if (task := self.store.tasks.get(id)) is not None:
                self._starts(task)
        for name in self.stopped:
            is_stopped = self.service(f"shop_{name}").spec.stopped
            self.require(is_stopped, "nothing stopped by hand is started", name)

    def _starts(self, task):
        name, tag = name_of(task), tag_of(task.spec)
        if name in APPLICATION and not _migrates(task):
            # The first deploy is exempt: services without dependencies are unordered, and there is no old schema.
            is_safe = tag in self.migrated or tag == Commit().app_image
            self.require(is_safe, "no new code without its migration", f"{name} starts with {tag}")
        elif name == "db" and not tag.endswith("-broken"):
            version = int(tag.removeprefix("db:"))
            text = f"{tag} starts on files of version {self.data_format}"
            self.require(version >= self.data_format, "no automatic downgrade of a volume's writer", text)
            self.data_format = max(version, self.data_format)
