"""COPY, ADD and WORKDIR, which the worker runs without a container. Functions raise ValueError (for users), OSError."""

import os
import stat
from dataclasses import dataclass, replace
from pathlib import Path

from flota.base.background import in_thread
from flota.specs.dockerfile import words
from flota.specs.dockerfile.modes import parse_mode
from flota.specs.dockerfile.parser import Instruction, heredoc_of
from flota.worker.building import remote, sources
from flota.worker.building.configuration import Draft
from flota.worker.building.copying import Copier, copy_parents, make_directories, owner_in, workdir_owner
from flota.worker.building.sources import Source, absolute
from flota.worker.building.steps import Build, Origins
from flota.worker.runtime.workspace import Tree, Workspace


@dataclass(frozen=True)
class _Copy:
    """A COPY or ADD with its variables replaced."""

    paths: list[str]
    # Heredocs: name and content.
    inline: list[tuple[str, str]]
    destination: str
    owner: str
    mode: str
    excludes: list[str]
    parents: bool
    link: bool
    # Whether to unpack archives: "true", "false", or empty to unpack only local ones.
    unpack: str
    checksum: str
    keep_git_dir: bool


async def workdir(build: Build, draft: Draft, one: Instruction) -> None:
    """Execute WORKDIR. Newly created directories belong to the current user."""
    path = draft.config["WorkingDir"] = absolute(draft.expand(one.text), draft.directory)
    key = build.key(draft, "WORKDIR", path, draft.user, build.epoch)
    async with build.group.turn(key):
        if path != "/" and not await build.cached(draft, key):
            async with build.workspace() as space:
                root = await space.writable(Tree(draft.snapshot.directories))
                owner = await in_thread(workdir_owner, root, draft.user)
                await in_thread(lambda: make_directories(root, path, owner, time=build.epoch))
                await build.commit(draft, [key], space.upper)
    draft.record(f"WORKDIR {path}", layer=path != "/")


async def copy(build: Build, draft: Draft, one: Instruction, origins: Origins) -> None:
    """Execute COPY or ADD."""
    wanted = _read(draft, one)
    origin = origins[one.flag("from")]
    # A layer ID or a checksum identifies the content, so this key can be computed without reading the files.
    is_fixed = origin.id or (wanted.checksum and not remote.is_git(wanted.paths[0]))
    quick = [build.key(draft, "COPY", wanted, origin.id)] if is_fixed else []
    if not quick or not await build.cached(draft, quick[0]):
        async with build.workspace() as space:
            selected = await _select(build, space, wanted, await space.readable(origin.tree))
            if build.client.options.layer_key:
                await _add_layer(build, draft, selected)
            else:
                await _add_files(build, draft, space, wanted, selected, quick)
    flags = [f"--{name}={value}" for name, value in (("chown", wanted.owner), ("chmod", wanted.mode)) if value]
    names = [*map(remote.shown, wanted.paths), *(f"<<{name}" for name, _ in wanted.inline)]
    history_words = [one.keyword, *["--parents"] * wanted.parents, *flags, *names, draft.expand(one.arguments[-1])]
    draft.record(" ".join(history_words), layer=True)


async def _add_files(
    build: Build, draft: Draft, space: Workspace, wanted: _Copy, selected: list[Source], quick: list[str]
) -> None:
    key = build.key(draft, "COPY", replace(wanted, checksum=""), await in_thread(sources.digest_of, selected))
    async with build.group.turn(key):
        if not await build.cached(draft, key, quick):
            await build.commit(draft, [key, *quick], await _write(space, draft, wanted, selected))


async def _add_layer(build: Build, draft: Draft, selected: list[Source]) -> None:
    """Store an archive that the client has packed as a layer, which saves unpacking and packing it first."""
    if draft.snapshot.layers or len(selected) != 1 or not stat.S_ISREG(selected[0].entries[0].status.st_mode):
        raise ValueError("a build with a layer key adds one archive to scratch")
    key = build.key(draft, "LAYER", build.client.options.layer_key)
    if not await build.cached(draft, key):
        await build.commit_archive(draft, [key], selected[0].path)


def _read(draft: Draft, one: Instruction) -> _Copy:
    *given, last = one.arguments
    paths = [draft.expand(word) for word in given if not (one.heredocs and heredoc_of(word))]
    inline = [
        (each.name, words.expand(each.text, draft.variables, quotes=False) if each.expands else each.text)
        for each in one.heredocs
    ]
    last = draft.expand(last)
    is_directory = last in ("", ".") or last.endswith(("/", "/."))
    wanted = _Copy(
        paths=paths,
        inline=inline,
        destination=absolute(last, draft.directory) + "/" * is_directory,
        owner=draft.expand(one.flag("chown")),
        mode=draft.expand(one.flag("chmod")),
        excludes=list(one.flags.get("exclude", ())),
        parents=one.flag("parents") == "true",
        link=one.flag("link") == "true",
        unpack=one.flag("unpack") if one.keyword == "ADD" else "false",
        checksum=draft.expand(one.flag("checksum")),
        keep_git_dir=one.flag("keep-git-dir") == "true",
    )
    parse_mode(wanted.mode)
    if one.keyword == "COPY" and any(map(remote.is_remote, paths)):
        raise ValueError("a source cannot be an address: use ADD")
    if wanted.checksum and (len(paths) != 1 or not remote.is_remote(paths[0])):
        raise ValueError("--checksum needs one source, an address")
    return wanted


async def _select(build: Build, space: Workspace, wanted: _Copy, root: Path) -> list[Source]:
    found = []
    for path in wanted.paths:
        if remote.is_git(path):
            keep = wanted.keep_git_dir
            place = await remote.clone(
                path, await in_thread(space.directory), wanted.checksum, build.client, keep_git_dir=keep
            )
            found += await in_thread(sources.select, place, "/", wanted.excludes)
        elif remote.is_remote(path):
            place = await in_thread(space.directory)
            name = await remote.download(path, place, wanted.checksum, build.client)
            found.append(sources.source(place, name, unpack=wanted.unpack == "true"))
        else:
            unpack = wanted.unpack != "false"
            found += await in_thread(sources.select, root, path, wanted.excludes, parents=wanted.parents, unpack=unpack)
    for name, content in wanted.inline:
        found.append(sources.source(await in_thread(inline_file, space, name, content, 0o644), name))
    return found


def inline_file(space: Workspace, name: str, content: str, mode: int) -> Path:
    """Create a directory that contains only the heredoc, and return its path."""
    if "/" in name or name in ("", ".", ".."):
        raise ValueError(f"the heredoc {name!r} needs a name that a file can have")
    place = space.directory()
    (place / name).write_bytes(os.fsencode(content))
    (place / name).chmod(mode)
    return place


async def _write(space: Workspace, draft: Draft, wanted: _Copy, selected: list[Source]) -> Path:
    """Copy the selected files, and return the directory with the changes."""
    root = await space.writable(Tree(draft.snapshot.directories))
    owner = await in_thread(owner_in, root, wanted.owner)
    changes = space.upper
    # A linked copy does not follow the image's symbolic links. BuildKit ignores --link together with --chmod.
    if wanted.link and not wanted.mode:
        changes = await in_thread(space.directory)
        await in_thread(copy_parents, root, changes, selected, wanted.destination)
        root = changes
    await in_thread(Copier(root, owner, wanted.mode).copy, selected, wanted.destination)
    return changes
