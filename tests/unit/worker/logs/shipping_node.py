"""A node that ships the logs of fake containers."""

import asyncio
from glob import glob
from pathlib import Path
from typing import Any

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver
from flota.worker.logs.shipping.log_config import Order, order_of
from flota.worker.logs.shipping.shipper import Shipper
from tests.unit.worker.logs.collectors import Collector
from tests.unit.worker.logs.conmon import Conmon


def order(driver: str, **options: str) -> Order:
    task = Task(id="t1", service_id="s1", slot=2)
    task.service_annotations.name = "shop_web"
    task.spec.container.image = "nginx:1"
    task.spec.container.env.extend(["COLOUR=red", "SECRET=x"])
    task.spec.container.labels.update({"team": "a", "com.docker.stack.namespace": "shop"})
    task.log_driver.CopyFrom(Driver(name=driver, options=options))
    made = order_of(task, "sha256:" + "ab" * 32, ["PATH=/bin"], {"maker": "m"}, "nginx -g", "node1")
    assert made is not None
    return made


class Node:
    """A shipper, and fake containers whose logs are written in conmon's format."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.shipper = Shipper(directory / "shipping", directory / "tasks")
        self.exits: dict[str, asyncio.Future[None]] = {}

    def log(self, name: str) -> Path:
        return self.directory / "tasks" / name / "log"

    async def container(self, name: str, order: Order) -> Conmon:
        await self.shipper.begin(name, order)
        conmon = Conmon(self.log(name))
        self.follow(name)
        return conmon

    def follow(self, name: str) -> None:
        self.exits[name] = asyncio.get_running_loop().create_future()
        self.shipper.follow(name, self.log(name), self.exits[name])

    async def again(self) -> None:
        """Restart the shipper, as a worker restart would. The containers keep running."""
        await self.shipper.stop()
        self.shipper = Shipper(self.directory / "shipping", self.directory / "tasks")
        await self.shipper.start()
        for name in self.exits:
            self.follow(name)

    async def until_nothing_waits(self) -> None:
        async with asyncio.timeout(60):
            # Another thread removes these files. Unlike Path.glob, glob tolerates a directory that vanishes meanwhile.
            while glob("*/log*", root_dir=self.directory / "shipping"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)


async def until(collector: Collector, count: int) -> list[Any]:
    return await asyncio.to_thread(collector.until, count)
