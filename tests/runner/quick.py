"""`make quick`: lint, type-check and test the packages that have changed. Needs no root.

    python -m tests.runner.quick [PACKAGE…]

Without arguments, the changes are all files that differ from the point where the branch left `main`.
"""

import re
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

_UNIT = Path("tests/unit")
_LOCAL_TESTS = (_UNIT, Path("tests/simulation"))
# Folders outside flota/ that are packages of flota.
_LINKED = {"manager": "manager", "overlay": "overlay", "stacks": "stacks", "worker": "worker", "proto/flota/v1": "v1"}
_ALSO_TYPED = {"bench": "bench", "tools/demo": "tools.demo"}
# For fewer test files, starting a second process takes longer than it saves.
_MAX_SERIAL_FILES = 15


@dataclass
class CheckPlan:
    """The checks for a set of changes."""

    # Packages for mypy, which also checks everything that they import.
    typed: set[str] = field(default_factory=set)
    tests: set[Path] = field(default_factory=set)
    # Changed paths without matching tests.
    untested: list[Path] = field(default_factory=list)


def plan(changes: Iterable[Path]) -> CheckPlan:
    """Choose the checks for changed files or folders."""
    chosen = CheckPlan()
    for path in changes:
        if (source := _in_flota(path)) is not None:
            package = _package_of(source)
            # The top package would include all others.
            chosen.typed.add(".".join(("flota", *package.parts)) if package.parts else "flota")
            tests = _tests_of_source(source, package)
        else:
            chosen.typed |= {name for folder, name in _ALSO_TYPED.items() if path.is_relative_to(folder)}
            tests = _tests_of_other(path)
        chosen.tests |= tests
        if not tests:
            chosen.untested.append(path)
    return chosen


def _in_flota(path: Path) -> Path | None:
    """Return the path relative to the package flota, or None for a path outside it."""
    for folder, name in {**_LINKED, "flota": ""}.items():
        if path.is_relative_to(folder):
            return name / path.relative_to(folder)
    return None


def _package_of(source: Path) -> Path:
    return next(folder for folder in (source, *source.parents) if ("flota" / folder / "__init__.py").exists())


def _tests_of_source(source: Path, package: Path) -> set[Path]:
    """Return the tests in the package's mirrored folder. Without such a folder, look for tests that import the package.

    The last resort is the tests of the nearest parent package, which reach this package through that one.
    """
    if not package.parts:
        return _importers(_module_name("flota" / source), _UNIT)
    # A folder stands for its subpackages too.
    pattern = "**/test_*.py" if source == package else "test_*.py"
    if mirrored := set((_UNIT / package).glob(pattern)):
        return mirrored | _named_after(source)
    name = _module_name("flota" / package)
    for folder in _LOCAL_TESTS:
        if importers := _importers(name, folder):
            return importers
    above = (set((_UNIT / parent).glob("test_*.py")) for parent in package.parents if parent.parts)
    return next(filter(None, above), set())


def _named_after(source: Path) -> set[Path]:
    """Return the tests in any folder that both bear the module's name and import it."""
    return _importers(_module_name("flota" / source), _UNIT, f"test_{source.stem}.py")


def _tests_of_other(path: Path) -> set[Path]:
    if path.suffix == ".md":
        return set(_UNIT.glob("test_docs.py"))
    if any(path.is_relative_to(folder) for folder in _LOCAL_TESTS):
        if path.match("test_*.py"):
            return {path} if path.exists() else set()
        if path.name == "conftest.py" or path.suffix != ".py":
            # Fixtures and data files serve the tests of the nearest folder that has any.
            folders = (one for one in (path, *path.parents) if any(one.glob("test_*.py")))
            return set(next(folders, path).glob("test_*.py"))
    return set().union(*(_importers(_module_name(path), folder) for folder in _LOCAL_TESTS))


def _module_name(path: Path) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def _importers(module: str, folder: Path, files: str = "test_*.py") -> set[Path]:
    """Return the test files below `folder` that import `module`, or a module inside it."""
    parent, _, name = map(re.escape, module.rpartition("."))
    imports = re.compile(
        rf"^\s*(?:(?:from|import) {re.escape(module)}\b|from {parent} import (?:\([^)]*|.*)\b{name}\b)", re.MULTILINE
    )
    return {file for file in folder.rglob(files) if imports.search(file.read_text())}


def _git(*arguments: str) -> list[str]:
    return subprocess.run(["git", *arguments], capture_output=True, text=True).stdout.splitlines()


def _changed_files() -> list[Path]:
    [base] = _git("merge-base", "HEAD", "main") or _git("merge-base", "HEAD", "origin/main") or ["HEAD"]
    names = _git("diff", "--name-only", "--no-renames", base) + _git("ls-files", "--others", "--exclude-standard")
    return sorted(map(Path, names))


def _named_package(name: str) -> Path:
    """Accept `manager/raft`, `flota/cli`, `flota.cli.doctor`, and the path of a file."""
    as_path = name.replace(".", "/")
    for path in (Path("flota", as_path), Path(as_path), Path(name), Path("flota", name)):
        if path.exists():
            return path
    sys.exit(f"there is no package {name!r}: name a folder, such as manager/raft or cli")


def _run(*arguments: object) -> bool:
    return subprocess.call([sys.executable, "-m", *map(str, arguments)]) == 0


def main(names: list[str]) -> int:
    changes = [_named_package(name) for name in names] or _changed_files()
    if not changes:
        print("Nothing differs from main. To check a package anyway: make quick PKG=manager/raft")
        return 0
    chosen = plan(changes)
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
        passed = _run("pytest", "-x", "--suite=short", *workers, *sorted(chosen.tests))
    if mypy:
        print(f"mypy ({', '.join(typed)}): {mypy.communicate()[0]}", end="")
    if chosen.untested:
        print("No test was run for these changes (try make check or make test):", *chosen.untested, sep="\n  ")
    return 0 if passed and not (mypy and mypy.returncode) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
