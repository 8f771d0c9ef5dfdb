"""The effects of a take-over's steps on this machine's Docker and on the swarm."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

import grpc

from flota.admin.take_over import guard
from flota.admin.take_over.clients import ClientWatch
from flota.admin.take_over.facts import DockerImage, key_of
from flota.admin.take_over.host import RealHost
from flota.admin.take_over.measuring import measure
from flota.admin.take_over.plan import Plan
from flota.base.background import cancel
from flota.client import volume_data
from flota.client.images.registry_auth import credentials_for
from flota.client.stacks import actions
from flota.client.stacks.inventory import history
from flota.client.stacks.reporting import Options
from flota.specs.images.image_references import ImageReference
from flota.stacks.records import CONVERGED
from flota.terminal.failures import CommandFailed
from flota.terminal.output.progress_bar import ProgressBar
from flota.terminal.progress.building import build_stack
from flota.terminal.stacks.reporting import Printer
from flota.terminal.stacks.shipping import ship_files
from flota.v1.control_pb2 import CreateNetworkRequest
from flota.v1.local_pb2 import Image, InspectImageRequest, LoadImageRequest, PullImageRequest, TagImageRequest
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount
from flota.v1.volume_data_pb2 import DataProgress

_ACCEPT_SECONDS = 30.0
_POLL_SECONDS = 0.25


@dataclass
class RealMachine(RealHost):
    """See `steps.Machine` for the methods."""

    plan: Plan
    options: Options
    printer: Printer
    clients: ClientWatch
    shipping: bool
    quiet: bool

    @property
    def node_id(self) -> str:
        return self.plan.facts.node.id

    async def prepare(self) -> None:
        stack = self.plan.facts.stack
        for name, network in self.plan.networks.items():
            self.say(f"Creating network {name}")
            await self.session.control.CreateNetwork(CreateNetworkRequest(spec=network))
        if self.shipping:
            await ship_files(self.session, stack, preview=False)
        if stack.builds:
            await build_stack(self.session, stack, quiet=self.quiet)
        pulled: set[str] = set()
        for spec in (spec for spec in stack.services if stack.build_of(spec) is None):
            image = self.plan.facts.images.get(spec.annotations.name)
            if image is not None and not image.registry_digest:
                await self._load(spec, image)
                continue
            if image is not None:
                spec.task.container.image = f"{_name_of(spec)}@{image.registry_digest}"
            if spec.task.container.image not in pulled:
                pulled.add(spec.task.container.image)
                await self._pull(spec.task.container.image)

    async def _load(self, spec: ServiceSpec, source: DockerImage) -> None:
        name = _name_of(spec)
        image = await self._held(source.id)
        if image is None:
            self.say(f"Loading image {name} from Docker")
            image = await self._transfer(source.id)
        await self.session.agent.TagImage(TagImageRequest(source=image.id, target=name))
        spec.task.container.image = f"{name}@{image.id}"
        if image.platform.os and not spec.task.placement.platforms:
            spec.task.placement.platforms.append(image.platform)

    async def _transfer(self, image_id: str) -> Image:
        failures: list[CommandFailed] = []

        async def requests() -> AsyncIterator[LoadImageRequest]:
            # gRPC would turn an exception into a cancellation, which looks like Ctrl-C.
            try:
                async for chunk in self.docker.save_image(image_id):
                    yield LoadImageRequest(data=chunk)
            except CommandFailed as failure:
                failures.append(failure)

        try:
            return (await self.session.agent.LoadImage(requests())).images[0]
        finally:
            if failures:
                raise failures[0]

    async def _held(self, reference: str) -> Image | None:
        with suppress(grpc.aio.AioRpcError):
            return (await self.session.agent.InspectImage(InspectImageRequest(reference=reference))).image
        return None

    async def _pull(self, reference: str) -> None:
        """Pull an image now, so that the download does not count towards the downtime."""
        if await self._held(reference) is None:
            self.say(f"Pulling image {reference.partition('@')[0]}")
            request = PullImageRequest(reference=reference, registry_auth=credentials_for(reference, self.session.warn))
            async for _ in self.session.agent.PullImage(request):
                pass

    async def copy(self, volume: str, source: str, *, may_replace: bool) -> bool:
        directory = await asyncio.to_thread(os.path.realpath, source)
        state = await volume_data.import_state(self.session, volume, node_id=self.node_id)
        is_repeat = state.source == directory and not state.is_used
        self.say(f"Copying {'the changes of ' if is_repeat else ''}volume {volume}")
        bar = ProgressBar()

        def show(progress: DataProgress) -> None:
            if progress.total_bytes and not self.quiet and os.isatty(1):
                bar.show("", progress.bytes, progress.total_bytes)

        try:
            result = await volume_data.import_directory(
                self.session,
                volume,
                directory,
                node_id=self.node_id,
                labels=self._labels_of(volume),
                replace=may_replace and not is_repeat,
                on_progress=show,
            )
        finally:
            bar.clear()
        if result.kept:
            self.say(f"flota's former data of {volume} is kept as volume {result.kept}")
        return not result.source_changed

    def _labels_of(self, volume: str) -> dict[str, str]:
        mounts = (mount for spec in self.plan.facts.stack.services for mount in spec.task.container.mounts)
        return next(dict(one.volume_labels) for one in mounts if one.type == Mount.TYPE_VOLUME and one.source == volume)

    async def has_files(self, path: str) -> bool:
        return (await asyncio.to_thread(measure, path)).has_files

    async def install_guard(self) -> list[str]:
        stack = self.plan.facts.stack
        try:
            return await guard.install(self.docker, self.project, [key_of(spec, stack) for spec in stack.services])
        except CommandFailed as failure:
            # Another program may answer on Docker's socket. The project is better off running than guarded.
            self.printer.warn(f"the project cannot be guarded against Docker: {failure}")
            await self.lift_guard()
            return []

    async def deploy(self) -> None:
        self.clients.release()
        work = actions.deploy(self.session, self.plan.facts.stack, self.options, self.printer)
        deploying = asyncio.create_task(work, name="deploy of a take-over")
        try:
            await asyncio.shield(deploying)
        finally:
            # A request that is cancelled on its way could be accepted after the stack's removal has found nothing.
            deadline = time.monotonic() + _ACCEPT_SECONDS
            while not (deploying.done() or self.printer.accepted) and time.monotonic() < deadline:
                await asyncio.wait([deploying], timeout=_POLL_SECONDS)
            await cancel(deploying)

    async def has_converged(self) -> bool:
        return any(entry.outcome == CONVERGED for entry in await history(self.session, self.plan.facts.stack.name))

    async def reason_to_stay(self) -> str:
        return await self.clients.reason_to_stay(self.plan.journal.copied_at)


def _name_of(spec: ServiceSpec) -> str:
    """Return the name and tag of a service's image."""
    return ImageReference.parse(spec.task.container.image.partition("@")[0]).tagged().familiar
