"""Checks out the build contexts that are Git repositories, with the user's own git and credentials."""

import os
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from flota.base.files import path_checks
from flota.base.processes import blocking_programs
from flota.client.errors import ClientError
from flota.specs.access.passwords import without_login
from flota.stacks.compose.canonical.builds import is_remote
from flota.stacks.errors import one_line
from flota.stacks.translation.builds import Build

_TIMEOUT = 3600.0
# A Git hook that deploys has these variables. They would make git change the hook's own repository.
_OF_ANOTHER_REPOSITORY = frozenset({
    "GIT_ALTERNATE_OBJECT_DIRECTORIES", "GIT_COMMON_DIR", "GIT_DIR", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY",
    "GIT_PREFIX", "GIT_QUARANTINE_PATH", "GIT_SHALLOW_FILE", "GIT_WORK_TREE",
})  # fmt: skip


def with_checkouts(builds: Sequence[Build], scratch: Path) -> list[Build]:
    """Return the builds with a folder below `scratch` in place of each URL[#REF[:FOLDER]]. Raises ClientError."""
    checkouts: dict[tuple[str, str], Path] = {}

    def local(one: Build) -> Build:
        url, _, fragment = one.context.partition("#")
        reference, _, part = fragment.partition(":")
        try:
            if (top := checkouts.get((url, reference))) is None:
                top = checkouts[url, reference] = scratch.resolve() / str(len(checkouts))
                _check_out(url, reference, top)
            return replace(one, context=str(_context(top, part, one.dockerfile)))
        except (OSError, ValueError) as error:
            raise ClientError(one_line(f"service {one.service}: cannot fetch its build context: {error}")) from None

    return [local(one) if is_remote(one.context) else one for one in builds]


def _check_out(url: str, reference: str, top: Path) -> None:
    """Leave the files of a commit and of its submodules in `top`. Raises OSError, ValueError."""
    if shutil.which("git") is None:
        raise ValueError("git is not installed")
    environment = {name: value for name, value in os.environ.items() if name not in _OF_ANOTHER_REPOSITORY}
    environment["GIT_ALLOW_PROTOCOL"] = "https:http:ssh:git"
    # The image's files must not depend on the user's umask.
    umask = os.umask(0o022)
    try:
        top.mkdir()
        for words in (
            ("init", "--quiet"),
            ("remote", "add", "--", "origin", f"https://{url}" if url.startswith("github.com/") else url),
            ("fetch", "--quiet", "--depth=1", "--", "origin", reference or "HEAD"),
            ("checkout", "--quiet", "FETCH_HEAD"),
            ("submodule", "--quiet", "update", "--init", "--recursive"),
        ):
            done = blocking_programs.run(["git", "-C", str(top), *words], timeout=_TIMEOUT, env=environment)
            if done.code:
                fatal = (line for line in done.errors.splitlines() if line.startswith("fatal: "))
                raise ValueError(_without_logins(next(fatal, done.last_error).removeprefix("fatal: ")))
    finally:
        os.umask(umask)
    # Its configuration has the URL, which may contain a password.
    shutil.rmtree(top / ".git")


def _without_logins(message: str) -> str:
    """Remove the logins from the URLs that git quotes. Git takes a token for a user's name, and prints it."""
    return "'".join(without_login(part) if "://" in part else part for part in message.split("'"))


def _context(top: Path, part: str, dockerfile: str) -> Path:
    """Return a folder of a checkout. Raises ValueError, also if a link would lead the build to this machine's files."""
    context = (top / part.lstrip("/")).resolve()
    # An absolute path is the user's own file.
    files = () if os.path.isabs(dockerfile) else (dockerfile,) if dockerfile else ("Dockerfile", "dockerfile")
    ignore_files = (f"{name}.dockerignore" for name in ("", *files))
    if not all((context / name).resolve().is_relative_to(top) for name in (".", *files, *ignore_files)):
        raise ValueError("its folder or Dockerfile is outside the repository")
    if not path_checks.is_dir(context):
        raise ValueError(f"the repository has no folder {part}")
    return context
