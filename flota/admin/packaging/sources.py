"""Identifies the sources of this command, and orders them against those of another build. All functions block."""

import hashlib
import json
from importlib.metadata import distribution
from pathlib import Path

from flota.admin.packaging.libraries import files_below
from flota.base.processes import blocking_programs
from flota.integrations.package_files import running_sources
from flota.v1.upgrades_pb2 import PackageSources

FLOTA = Path(__file__).parents[2]
_GIT_TIMEOUT = 60.0


def own_sources() -> PackageSources:
    """Describe the files that a package of this command contains."""
    if (packaged := running_sources()) is not None:
        return packaged
    digest = hashlib.sha256()
    files = dict(files_below(FLOTA))
    for name, file in files.items():
        digest.update(f"{name}\0".encode(errors="replace") + hashlib.sha256(file.read_bytes()).digest())
    commit, _, committed_at = _git("log", "-1", "--no-show-signature", "--format=%H %ct").partition(" ")
    changed_at = int(committed_at or max(file.stat().st_mtime for file in files.values()))
    return PackageSources(digest=digest.hexdigest()[:12], commit=commit, changed_at=changed_at)


def lack_changes_of(own: PackageSources, other: PackageSources) -> bool:
    """Whether this command's sources lack changes that the other build has.

    The clone's history decides where it can. Otherwise, as after a rebase or without git, the later sources win.
    """
    if own.digest == other.digest:
        return False
    if own.commit and other.commit.isalnum():
        ancestor = _git("merge-base", own.commit, other.commit)
        if ancestor in (own.commit, other.commit):
            return ancestor != other.commit
        if not ancestor and _git("rev-parse", "--is-shallow-repository") == "false":
            return True
    return own.changed_at < other.changed_at


def repository_with(commit: str) -> str:
    """Return the clone or URL that this command comes from, if git can fetch `commit` there; else ""."""
    if _git("cat-file", "-t", commit):
        return str(FLOTA.parent)
    origin = json.loads(distribution("flota").read_text("direct_url.json") or "{}")
    return str(origin["url"]) if "vcs_info" in origin else _git("remote", "get-url", "origin")


def _git(*arguments: str) -> str:
    """Return git's output in flota's clone; empty after a failure, or without git or a clone."""
    # Naming the directory keeps git from using a repository that merely contains flota's files.
    command = ["git", f"--git-dir={FLOTA.parent / '.git'}", *arguments]
    try:
        done = blocking_programs.run(command, timeout=_GIT_TIMEOUT)
    except OSError:
        return ""
    return "" if done.code else done.output.strip()
