"""`make quick`: lint, type-check and test what has changed. Needs no root.

    python -m tests.runner.quick [--files COUNT] [PACKAGE…]

Without packages, the changes are all files that differ from the point where the branch left `main`.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.runner import selection

MAX_FILES = 40
_ALSO_TYPED = {"bench": "bench", "tools/demo": "tools.demo"}
# For fewer test files, starting a second process takes longer than it saves.
_MAX_SERIAL_FILES = 15


@dataclass
class CheckPlan:
    """The checks for a set of changes."""

    # Packages for mypy, which also checks everything that they import.
    typed: set[str]
    tests: list[Path]
    # The affected test files beyond the limit.
    left_out: list[Path]
    # Changed paths that none of `tests` reaches.
    untested: list[Path]


def plan(changes: Iterable[Path], max_files: int = MAX_FILES) -> CheckPlan:
    """Choose the checks for changed files or folders."""
    affected = {path: selection.distances(path) for path in changes}
    ranked = list(selection.ranked(affected))
    tests = ranked[:max_files]
    return CheckPlan(
        typed={name for path in affected for name in _typed_packages(path)},
        tests=tests,
        left_out=ranked[max_files:],
        untested=[path for path, reached in affected.items() if reached.keys().isdisjoint(tests)],
    )


def _typed_packages(path: Path) -> list[str]:
    if (source := selection.in_flota(path)) is not None:
        return [".".join(("flota", *selection.package_of(source).parts))]
    return [name for folder, name in _ALSO_TYPED.items() if path.is_relative_to(folder)]


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], capture_output=True, text=True).stdout


def _changed_files() -> list[Path]:
    base = _git("merge-base", "HEAD", "main") or _git("merge-base", "HEAD", "origin/main")
    if not base:
        print("There is no branch main or origin/main to compare with, so only uncommitted changes are checked.")
    changed = _git("diff", "-z", "--name-only", "--no-renames", base.strip() or "HEAD")
    new = _git("ls-files", "-z", "--others", "--exclude-standard")
    return sorted(Path(name) for name in (changed + new).split("\0") if name)


def _named_package(name: str) -> Path:
    """Accept `manager/raft`, `flota/cli`, `flota.admin.doctor`, and the path of a file."""
    as_path = name.replace(".", "/")
    for path in (Path("flota", as_path), Path(as_path), Path(name), Path("flota", name)):
        if path.exists() and Path.cwd() in Path(os.path.abspath(path)).parents:
            return Path(os.path.relpath(path))
    sys.exit(f"there is no package {name!r}: name a folder, such as manager/raft or cli")


def _run(*arguments: object) -> bool:
    return subprocess.call([sys.executable, "-m", *map(str, arguments)]) == 0


def _print_omissions(chosen: CheckPlan) -> None:
    print("Not run: slow tests and cluster tests (make test-full)")
    print("Not selected by imports: tests that read all sources, such as test_architecture.py (make check)")
    if chosen.left_out:
        count = len(chosen.tests) + len(chosen.left_out)
        print(f"Not run: {len(chosen.left_out)} more test files that reach the changes (FILES={count}). The nearest:")
        print(*(f"  {file}" for file in chosen.left_out[:5]), sep="\n")
    if chosen.untested:
        print("No test was run for these changes (try make check):", *chosen.untested, sep="\n  ")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.runner.quick", description=__doc__)
    parser.add_argument("packages", nargs="*")
    parser.add_argument("--files", type=int, default=MAX_FILES, help="the most test files to run")
    arguments = parser.parse_args()
    if arguments.files < 0:
        parser.error(f"--files is {arguments.files}; 0 or more are allowed")
    changes = [_named_package(name) for name in arguments.packages] or _changed_files()
    if not changes:
        print("Nothing has changed. To check a package anyway: make quick PKG=manager/raft")
        return 0
    chosen = plan(changes, arguments.files)
    if not (_run("ruff", "check", "--quiet") and _run("ruff", "format", "--check", "--quiet")):
        return 1
    typed = [name for name in sorted(chosen.typed) if not any(name.startswith(f"{one}.") for one in chosen.typed)]
    # mypy runs beside the tests. Its output is printed after theirs.
    command = [sys.executable, "-m", "mypy", *(f"--package={name}" for name in typed)]
    mypy = subprocess.Popen(command, stdout=subprocess.PIPE, text=True) if typed else None
    passed = True
    if chosen.tests:
        print("Testing", ", ".join(sorted({str(file.parent) for file in chosen.tests})), flush=True)
        workers = ["-n", "2", "--dist=worksteal"] if len(chosen.tests) > _MAX_SERIAL_FILES else []
        passed = _run("pytest", "-x", "--suite=short", *workers, *chosen.tests)
    if mypy:
        print(f"mypy ({', '.join(typed)}): {mypy.communicate()[0]}", end="")
    _print_omissions(chosen)
    return 0 if passed and not (mypy and mypy.returncode) else 1


if __name__ == "__main__":
    sys.exit(main())
