"""RUN: a container on the stage's layers, with its mounts. Functions raise ValueError (for users) and OSError."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from flota.base.background import cancel, in_thread, to_the_end
from flota.base.files.descriptors import Closing
from flota.rpc.errors import ResourceExhausted
from flota.specs.dockerfile.mounts import RunMount, parse_mount
from flota.specs.dockerfile.parser import Instruction, heredoc_of
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.network_options import BRIDGE, HOST, NONE
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ContainerSpec
from flota.v1.types_pb2 import Mount
from flota.worker.building import cache_mounts, sources
from flota.worker.building.configuration import Draft
from flota.worker.building.copying import Copier
from flota.worker.building.file_steps import inline_file
from flota.worker.building.sources import absolute
from flota.worker.building.steps import Build, Origins
from flota.worker.images.config import ImageConfig
from flota.worker.runtime import machine
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import Container, PlacedFile
from flota.worker.runtime.workspace import Tree, Workspace

NETWORKS = {"": BRIDGE, "default": BRIDGE, "host": HOST, "none": NONE}
# Use BuildKit's hostname and paths, because programs in Dockerfiles rely on them.
_HOSTNAME, _SCRIPTS, _AGENTS = "buildkitsandbox", "/dev/pipes", "/run/buildkit/ssh_agent"
# Build arguments that RUN gets without an ARG. They are excluded from cache keys and from the history.
_PROXIES = ("http_proxy", "https_proxy", "ftp_proxy", "no_proxy", "all_proxy")
_CHUNK = 32 << 10
# If fewer bytes are free, a command's failure is attributed to a full disk.
_MIN_FREE_BYTES = 1 << 20
# The exit status after SIGKILL, which the kernel sends when memory runs out.
_KILLED = 137


class ExitStatus(ValueError):
    """The command has ended with a status other than 0."""

    def __init__(self, status: int) -> None:
        super().__init__(f"exit status {status}")
        self.status = status


@dataclass(frozen=True)
class _Run:
    """A RUN instruction with variables expanded. `mounts` omits secrets and agents that the client did not provide."""

    command: list[str]
    # A heredoc with #!: its name and content.
    script: tuple[str, str] | None
    variables: list[tuple[str, str]]
    directory: str
    user: str
    network: str
    hostname: str
    mounts: list[RunMount]


def check(one: Instruction) -> None:
    """Reject RUN flags that flota does not support."""
    if "device" in one.flags:
        raise ValueError("--device is not supported")
    if one.flag("security", "sandbox") != "sandbox":
        raise ValueError(f"--security={one.flag('security')} is not supported: builds get no privileges")
    if one.flag("network") not in NETWORKS:
        raise ValueError(f"invalid --network {one.flag('network')!r}: allowed are default, none and host")


async def run(build: Build, draft: Draft, one: Instruction, origins: Origins, settings: ContainerSpec) -> None:
    """Execute RUN. `settings` apply to all containers of the build."""
    wanted = await _read(build, draft, one)
    origins = await in_thread(_with_seed_ids, origins, wanted.mounts)
    # A cached step pins its mounts too, because a later step may read data that this step wrote to them.
    for cache in _cache_keys(build, wanted, origins).values():
        build.pin_cache_mount(cache)
    bound = [(mount, origins[mount.origin]) for mount in wanted.mounts if mount.type == "bind"]
    # As in BuildKit, the contents of secrets, SSH agents and cache mounts are not part of the key.
    seeds = [origins[mount.origin].id for mount in wanted.mounts if mount.type == "cache" and mount.origin]
    described = ("RUN", wanted, seeds, settings.SerializeToString(deterministic=True))
    is_fixed = all(origin.id for _, origin in bound)
    keys = [build.key(draft, described, [origin.id for _, origin in bound])] if is_fixed else []
    if not keys or not await build.cached(draft, keys[0]):
        async with build.workspace() as space:
            read = [await in_thread(sources.source, await space.readable(it.tree), at.source) for at, it in bound]
            key = build.key(draft, described, await in_thread(sources.digest_of, read))
            async with build.group.turn(key):
                # Another build may have cached the step meanwhile. Without bind mounts, it used only `keys[0]`.
                if not await build.cached(draft, key if bound else keys[0], keys):
                    await _execute(build, space, draft, wanted, origins, settings)
                    await build.commit(draft, [key, *keys] if bound else keys, space.upper)
    arguments = [f"{name}={draft.variables[name]}" for name in draft.arguments]
    draft.record(" ".join(["RUN", *[f"|{len(arguments)}"] * bool(arguments), *arguments, *wanted.command]), layer=True)


def _with_seed_ids(origins: Origins, mounts: list[RunMount]) -> Origins:
    """Give each directory that seeds a cache mount a content ID, so that different files seed a different cache."""
    found = dict(origins)
    for name in {mount.origin for mount in mounts if mount.type == "cache" and mount.origin}:
        if (directory := origins[name].tree.directory) is not None:
            found[name] = replace(origins[name], id=sources.digest_of([sources.source(directory, "/")]))
    return found


async def _read(build: Build, draft: Draft, one: Instruction) -> _Run:
    check(one)
    options, script = build.client.options, None
    if one.json is not None:
        command = one.json
    elif len(one.heredocs) != 1 or not heredoc_of(one.text):
        # The shell reads the heredocs.
        command = draft.in_shell(one.text + "".join(f"\n{each.content}{each.name}" for each in one.heredocs))
    elif (heredoc := one.heredocs[0]).text.startswith("#!"):
        command, script = draft.in_shell(f"{_SCRIPTS}/{heredoc.name}"), (heredoc.name, heredoc.text)
    else:
        command = draft.in_shell(heredoc.text)
    mounts: list[RunMount] = []
    variables, agents = dict(draft.variables), 0
    for text in one.flags.get("mount", ()):
        mount = parse_mount(text, draft.expand)
        if mount.type == "ssh":
            mount = replace(mount, target=mount.target or f"{_AGENTS}.{agents}")
            agents += 1
        if mount.target:
            mount = replace(mount, target=mount_config.target(absolute(mount.target, draft.directory)))
        # As in BuildKit, the variables are set even if the client lacks the agent or the secret.
        if mount.type == "ssh":
            variables.setdefault("SSH_AUTH_SOCK", mount.target)
        if mount.env:
            variables[mount.env] = ""
        if await _is_available(build, mount):
            mounts.append(mount)
    network = one.flag("network") if one.flag("network") in ("host", "none") else options.network
    if network == "host":
        build.client.check_node_network("--network=host")
    hostname = options.arguments.get("BUILDKIT_SANDBOX_HOSTNAME") or _HOSTNAME
    pairs = list(variables.items())
    return _Run(command, script, pairs, draft.directory, draft.user, NETWORKS[network], hostname, mounts)


async def _is_available(build: Build, mount: RunMount) -> bool:
    if mount.type == "secret":
        found = await build.client.secret(mount.id) is not None
    else:
        found = mount.type != "ssh" or bool(await build.client.ssh_agent(mount.id))
    if not found and mount.required:
        raise ValueError(f"{mount.type} {mount.id}: not found, and it is required (--{mount.type})")
    return found


async def _execute(
    build: Build, space: Workspace, draft: Draft, wanted: _Run, origins: Origins, settings: ContainerSpec
) -> None:
    await build.free_up_space()
    given = build.client.options.arguments
    proxies = {name.lower(): given[name] for name in sorted(given) if name.lower() in _PROXIES}
    variables = proxies | {name.upper(): value for name, value in proxies.items()} | dict(wanted.variables)
    placed: dict[str, HostMount] = {}
    files = []
    async with AsyncExitStack() as stack:
        caches = await _caches(build, space, wanted, origins, stack)
        for mount in wanted.mounts:
            target, read_only = mount.target, mount.read_only
            if mount.type == "bind":
                placed[target] = await space.view(target, origins[mount.origin].tree, mount.source, read_only=read_only)
            elif mount.type == "cache":
                part = "" if mount.origin else mount.source
                placed[target] = await space.share(target, caches[mount], part, read_only=read_only)
            elif mount.type == "tmpfs":
                tmpfs = Mount(target=target, tmpfs_size_bytes=mount.size, read_only=read_only, tmpfs_options=["exec"])
                placed[target] = mount_config.tmpfs(tmpfs)
            elif mount.type == "ssh":
                agent = forwarded_agent(await build.client.ssh_agent(mount.id), await in_thread(space.directory), mount)
                socket = await stack.enter_async_context(agent)
                placed[target] = await space.share(target, socket.parent, socket.name)
            else:
                secret = await build.client.secret(mount.id) or b""
                if target:
                    files.append(PlacedFile(target, secret, mount.uid, mount.gid, mount.mode))
                if mount.env:
                    variables[mount.env] = os.fsdecode(secret)
        if wanted.script is not None:
            scripts = Tree(directory=await in_thread(inline_file, space, *wanted.script, 0o755))
            placed[_SCRIPTS] = await space.view(_SCRIPTS, scripts, "/", read_only=True)
        task = Task(id=space.id)
        task.networks.add(network_id=wanted.network)
        task.spec.resources.CopyFrom(await in_thread(machine.enforceable, build.client.options.resources))
        spec = task.spec.container
        spec.CopyFrom(settings)
        spec.hostname = wanted.hostname
        # A bare name unsets the variable. Containers get HOSTNAME by default, but build containers must not.
        spec.env.extend(["HOSTNAME"] * ("HOSTNAME" not in variables))
        # Passed as image configuration: Dockerfile strings need not be valid UTF-8, but strings in a spec must be.
        image = ImageConfig(
            env=tuple(f"{name}={value}" for name, value in variables.items()),
            cmd=tuple(wanted.command),
            working_dir=wanted.directory,
            user=wanted.user,
        )
        stack.push_async_callback(lambda: to_the_end(build.networks.detach(space.id)))
        sandbox = await to_the_end(build.networks.attach(task))
        if not any(wanted.hostname in line.split() for line in sandbox.hosts):
            sandbox = replace(sandbox, hosts=(*sandbox.hosts, f"127.0.0.1 {wanted.hostname}"))
        container = Container(task, image, draft.snapshot.directories, sandbox, wanted.hostname, tuple(files))
        status = await space.run(container, list(placed.values()), build.client.write)
    if status and (await in_thread(shutil.disk_usage, build.place)).free < _MIN_FREE_BYTES:
        raise ResourceExhausted(f"exit status {status}, and no space is left on this node", reason=Reason.DISK_FULL)
    if status == _KILLED and (limit := task.spec.resources.limits.memory_bytes):
        raise ValueError(f"exit status {status}: it was killed, and its memory limit is {limit >> 20}MiB")
    if status:
        raise ExitStatus(status)


def _cache_keys(build: Build, wanted: _Run, origins: Origins) -> dict[RunMount, str]:
    namespace = build.client.options.arguments.get("BUILDKIT_CACHE_MOUNT_NS", "")
    if stack_name := build.client.options.confined_to:
        namespace = f"\0{stack_name}\0{namespace}"
    return {
        one: cache_mounts.key_of(
            namespace, one.id, one.uid, one.gid, one.mode, one.origin and (origins[one.origin].id, one.source)
        )
        for one in wanted.mounts
        if one.type == "cache"
    }


async def _caches(
    build: Build, space: Workspace, wanted: _Run, origins: Origins, stack: AsyncExitStack
) -> dict[RunMount, Path]:
    """Return the directories of the cache mounts, which are in use until the stack is closed."""
    keys = _cache_keys(build, wanted, origins)
    found = {}
    # All builds lock in the same order, to avoid deadlocks.
    for key, mount in sorted({key: mount for mount, key in keys.items()}.items()):

        async def fill(directory: Path, mount: RunMount = mount) -> None:
            await in_thread(os.chown, directory, mount.uid, mount.gid)
            await in_thread(directory.chmod, mount.mode)
            if mount.origin:
                seed = await in_thread(sources.source, await space.readable(origins[mount.origin].tree), mount.source)
                await in_thread(Copier(directory, None).copy, [seed], "/")
                if not mount.uid and not mount.gid:
                    await in_thread(os.chown, directory, seed.entries[0].status.st_uid, seed.entries[0].status.st_gid)

        if not build.use_cache and key not in build.emptied:
            build.emptied.add(key)
            await build.cache_mounts.empty(key)
        found[key] = await stack.enter_async_context(build.cache_mounts.use(key, mount.sharing, fill))
    return {mount: found[key] for mount, key in keys.items()}


@asynccontextmanager
async def forwarded_agent(agent: str, directory: Path, mount: RunMount) -> AsyncIterator[Path]:
    """Provide a socket, with the mount's owner and mode, that forwards to an SSH agent."""
    conversations: set[asyncio.Task[None]] = set()

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(_CHUNK):
                writer.write(data)
                await writer.drain()
            writer.write_eof()

    async def converse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(writer):
            answers, questions = await asyncio.open_unix_connection(agent)
            with closing(questions):
                await asyncio.gather(pass_on(reader, questions), pass_on(answers, writer))

    def begin(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(converse(reader, writer), name="an SSH agent's client")
        conversations.add(task)
        task.add_done_callback(conversations.discard)

    # Use a short path via a descriptor, because a socket path is limited to 107 bytes.
    with Closing(os.open(directory, os.O_PATH | os.O_CLOEXEC)) as short:
        server = await asyncio.start_unix_server(begin, f"/proc/self/fd/{short}/agent")
        try:
            await in_thread(os.chown, directory / "agent", mount.uid, mount.gid)
            await in_thread(os.chmod, directory / "agent", mount.mode)
            yield directory / "agent"
        finally:
            server.close()
            await cancel(*conversations)
