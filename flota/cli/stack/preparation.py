"""Makes the stack that a deploy or its plan sends: from the chosen files, with the mounts and builds that it needs."""

from collections.abc import Sequence
from functools import partial

from flota.cli.stack.choice import Choice
from flota.cli.stack.project import load_stack
from flota.stacks.compose.loading import project_folder
from flota.stacks.model import Stack
from flota.terminal.session import Session
from flota.v1.stack_pb2 import StackOrigin
lazy from flota.client.stacks.needed_builds import check_can_build, keep_built_images, needed_builds
lazy from flota.terminal.stacks import project_paths
lazy from flota.terminal.stacks.shipping import read_storage


async def prepare(
    session: Session,
    choice: Choice,
    profiles: Sequence[str],
    *,
    building: bool = False,
    preview: bool = False,
    shipping: bool = False,
    taking_over: bool = False,
    resolve_image: str = "always",
) -> Stack:
    """Load the stack. With `building`, all of its images are to be built. Changes nothing. Raises ClientError."""
    load = partial(
        load_stack,
        choice.paths,
        choice.env_files,
        profiles,
        choice.name,
        sources=choice.sources,
        preview=preview or taking_over,
        shipping=shipping,
        taking_over=taking_over,
        storage_of=await read_storage(session) if shipping else None,
    )
    # A take-over gets its images and its folders from Docker.
    load = partial(load, building=building if building or taking_over else ())
    stack, paths = load(), None
    if stack.relative_mounts and not (shipping or taking_over):
        storage_of = await read_storage(session)
        storage = storage_of(stack.name)
        replaced = project_paths.replaced_before(stack, storage)
        # A folder that becomes an existing volume ties its service to a node, which may lack the other paths.
        while True:
            load = partial(load, replaced=replaced, storage_of=storage_of)
            stack = load() if replaced else stack
            paths = project_paths.describe_new(stack, storage, replaced, choice.paths[0])
            more = await project_paths.to_replace(session, stack, paths)
            if more.keys() <= replaced.keys():
                break
            replaced = more | replaced
    if stack.unbuilt and not taking_over:
        if needed := await needed_builds(session, stack, asks_registries=resolve_image != "never", preview=preview):
            if not preview:
                check_can_build(session, stack, needed)
            stack = load(building=needed)
        await keep_built_images(session, stack)
    stack.origin = StackOrigin(folder=project_folder(choice.paths[0]), reads_overrides=choice.reads_overrides)
    stack.project_paths = paths
    return stack
