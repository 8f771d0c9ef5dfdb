"""A stack with an application, a database and a job, for the simulations of stack releases."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from flota.specs.stacks.stack_releases import state_name
from flota.specs.task_states import is_release, is_replica
from flota.v1.stack_pb2 import DeployInput
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.followed import Followed, digest, followed

QUIET_SLEEPER = {"routes": ["web.test"], "sleep_after": "1m"}
ROLLS_BACK = {"update_config": {"failure_action": "rollback"}}


class Shop(Followed):
    """A task fails if its version begins with `bad` or is in `broken`. `false` is a release command that fails."""

    def __post_init__(self):
        super().__post_init__()
        self.broken, self.command_lasts = set(), 30
        # The (service, version) of every created replica and release command task.
        self.replicas, self.commands = {}, {}
        check = self.ledger._after_each

        def note():
            check()
            for task in self.store.tasks:
                if is_release(task) or is_replica(task):
                    seen = self.commands if is_release(task) else self.replicas
                    seen[task.id] = task.service_annotations.name.removeprefix("shop_"), version_of(task.spec)

        self.ledger._after_each = note

    def _fails(self, task):
        if is_release(task):
            return task.spec.container.args == ["false"]
        version = version_of(task.spec)
        return version.startswith("bad") or version in self.broken or task.spec.container.image.endswith(digest("bad"))

    def lifetime(self, task_id):
        task = self.store.tasks.get(task_id)
        if task.desired_state == TaskState.TASK_STATE_COMPLETE:
            return task.running_since.seconds + self.command_lasts - self.clock.now()
        return 1 if self._fails(task) else None

    def end_of(self, task_id):
        fails = self._fails(self.store.tasks.get(task_id))
        return TaskState.TASK_STATE_FAILED if fails else TaskState.TASK_STATE_COMPLETE

    async def deploy(self, text, *, wait=300, prune=False, **options):
        await self.submit("ApplyStack", DeployInput(spec=self.servers.stack_of(text), prune=prune), **options)
        await asyncio.sleep(wait)

    @property
    def release(self):
        return self.store.stacks.by_name("shop").release

    @property
    def outcome(self):
        return state_name(self.release.state)

    def specs(self):
        """The version in each service's spec."""
        stack = self.store.services.by("stack", "shop")
        return {one.spec.annotations.name.removeprefix("shop_"): version_of(one.spec.task) for one in stack}

    def ran(self, version):
        """The services that ever had a replica of a version."""
        return {name for name, own in self.replicas.values() if own == version}


def version_of(task_spec):
    return next(one for one in task_spec.container.env if one.startswith("V="))[2:]


def app(version, flota=None, **keys):
    return {"image": "app:1", "environment": {"V": str(version)}, "x-flota": flota or {}, **keys}


def db(version, **keys):
    return app(version, volumes=["data:/data"], **keys)


def job(version):
    return app(version, deploy={"mode": "replicated-job", "restart_policy": {"condition": "none"}})


def file(**services):
    return json.dumps({"services": services, "volumes": {"data": {}}})


@asynccontextmanager
async def shop(seed=1):
    async with followed(seed, Shop) as world:
        yield world


async def until(condition, seconds=600):
    for _ in range(seconds):
        if condition():
            return
        await asyncio.sleep(1)
    pytest.fail(f"the condition is still false after {seconds} s")
