"""Runs the builds of a stack in order, and gives each service the id of the image that was built for it.

No built image is looked up by name afterwards, because a concurrent deploy may have given the name to another image.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from flota.base.background import TaskGroup
from flota.client.building import Options, images_used, read_dockerfile
from flota.specs.dockerfile.stages import IMAGE_CONTEXT, context_name
from flota.specs.image_ownership import BUILT_FOR
from flota.stacks.build_order import prerequisites, providers
from flota.stacks.translation.builds import Build
from flota.stacks.translation.ordering import in_order
from flota.v1.types_pb2 import Mount

if TYPE_CHECKING:
    from flota.stacks.model import Stack

_MAX_PARALLEL_BUILDS = 4

# Runs one build with the given options, and returns its image as NAME@ID.
Runner = Callable[[Build, Options], Awaitable[str]]


async def run_builds(stack: Stack, run: Runner) -> dict[str, str]:
    """Run each build after those that it needs, and independent ones in parallel. Returns NAME@ID by `Build.service`.

    The first failure cancels the other builds and is raised. Also raises ComposeError, ClientError.
    """
    builds, group_id = stack.builds, secrets.token_hex()
    needs = prerequisites(builds, {one.service: images_read_by(one) for one in builds})
    by_service = {service: one for one in builds for service in one.services}
    tasks: dict[str, asyncio.Task[str]] = {}
    slots = asyncio.Semaphore(_MAX_PARALLEL_BUILDS)

    async def run_when_ready(one: Build) -> str:
        built = {service: await tasks[service] for service in in_order(needs[one.service], needs)}
        options = options_of(one)
        options.labels[BUILT_FOR] = stack.name
        options.series, options.group = f"{stack.name}/{one.service}", group_id
        for name, provider in providers(each for each in builds if each.service in built).items():
            if name not in map(context_name, one.names):
                options.image_ids[name] = built[provider.service].rpartition("@")[2]
        for name, service in one.service_contexts.items():
            options.contexts[name] = IMAGE_CONTEXT + built[by_service[service].service]
        async with slots:
            return await run(one, options)

    try:
        async with TaskGroup() as group:
            for service in needs:
                tasks[service] = group.create_task(run_when_ready(by_service[service]), name=f"build of {service}")
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return {service: task.result() for service, task in tasks.items()}


def use_images(stack: Stack, built: Mapping[str, str]) -> None:
    """Replace the names of built images in the stack's services by NAME@ID. `built` is the result of `run_builds`."""
    by_image = providers(stack.builds)
    for spec in stack.services:
        container = spec.task.container
        if (one := stack.build_of(spec)) is not None:
            container.image = built[one.service]
        for mount in container.mounts:
            if mount.type == Mount.TYPE_IMAGE and (one := by_image.get(context_name(mount.source))) is not None:
                mount.source = built[one.service]
        for step in container.pre_start:
            if step.image and (one := by_image.get(context_name(step.image))) is not None:
                step.image = built[one.service]


def options_of(one: Build) -> Options:
    """Return the builder's options for a build, except those that depend on other builds."""
    return Options(
        references=one.names,
        arguments=one.arguments,
        labels=one.labels,
        target=one.target,
        platform=one.platform,
        pull=one.pull,
        no_cache=one.no_cache,
        no_cache_stages=one.no_cache_stages,
        secrets=one.secrets,
        network=one.network,
        contexts=one.contexts,
        ssh_agents=one.ssh_agents,
        hosts=one.hosts,
        ulimits=one.ulimits,
        shm_size_bytes=one.shm_size_bytes,
    )


def dockerfile_of(one: Build) -> Path | None:
    """Return the path of the build's Dockerfile, or None for the default."""
    return Path(one.context, one.dockerfile) if one.dockerfile else None


def text_of(one: Build) -> bytes | None:
    """Return the build's inline Dockerfile, if it has one."""
    return one.inline.encode() if one.inline else None


def images_read_by(one: Build) -> list[str]:
    """Return the images that the build names, as they are written."""
    options = options_of(one)
    # These names replace images, so they are no dependencies of their own.
    options.contexts.update(dict.fromkeys(one.service_contexts, ""))
    return images_used(text_of(one) or read_dockerfile(Path(one.context), dockerfile_of(one)), options)
