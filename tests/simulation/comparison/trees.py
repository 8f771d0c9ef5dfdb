"""Gets the outcomes of histories on this tree, and on the code of a release."""

import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.released import disks
from tests.simulation.comparison.subjects import Outcome, Subject

_SIMULATION = Path(__file__).parents[1]
_CACHE = disks.ROOT / "build/outcomes"
_IMPORTED_MODULE = re.compile(r"(?<=from )flota(?:\.\w+)+(?= import)")
_SHARED_FILES = ("comparison/player.py", "seed_runs.py")

type Outcomes = dict[str, Outcome | None]


def on_this_tree(subject: Subject, histories: Sequence[str]) -> Iterator[tuple[str, Outcome]]:
    for line in _play(subject, histories, Path(sys.executable), disks.ROOT):
        history, outcome = json.loads(line)
        assert outcome is not None, f"this tree cannot play '{history}'"
        yield history, outcome


def on_release(subject: Subject, histories: Sequence[str], release: str) -> Outcomes:
    """Return the release's outcomes. Each is cached until a file of the player changes."""
    files = sorted(file for pattern in (*subject.files, *_SHARED_FILES) for file in _SIMULATION.glob(pattern))
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]
    cache = _CACHE / f"{subject.name}-{release}-{digest}.jsonl"
    _CACHE.mkdir(parents=True, exist_ok=True)
    cache.touch()
    known = _read(cache)
    if missing := [history for history in histories if history not in known]:
        print(f"{subject.name}: playing {len(missing)} histories on {release}", flush=True)
        with tempfile.TemporaryDirectory() as directory, cache.open("a", buffering=1) as output:
            python, source = _install(release, files, Path(directory))
            output.writelines(_play(subject, missing, python, source))
        known = _read(cache)
    return {history: known[history] for history in histories}


def recorded(subject: Subject, release: str) -> Outcomes:
    """Return the release's outcomes of the histories that the tests play."""
    return _read(_recording(subject, release))


def record(subject: Subject, release: str) -> None:
    outcomes = on_release(subject, subject.recorded, release)
    _recording(subject, release).write_text("".join(json.dumps(row) + "\n" for row in outcomes.items()))


def _recording(subject: Subject, release: str) -> Path:
    return Path(__file__).with_name(f"{subject.name}-{release}.jsonl")


def _read(file: Path) -> Outcomes:
    return dict(map(json.loads, file.read_text().splitlines()))


def _install(release: str, files: Sequence[Path], directory: Path) -> tuple[Path, Path]:
    """Install the release with these files of this tree. Return its interpreter and its root."""
    environment = disks.release(directory, release, with_tests=True)
    disks.give_own_version(directory)
    source = directory / "source"
    for file in files:
        target = source / file.relative_to(disks.ROOT)
        target.parent.mkdir(exist_ok=True)
        target.write_text(_IMPORTED_MODULE.sub(lambda found: _name_in(source, found[0]), file.read_text()))
    return environment / "bin/python", source


def _name_in(source: Path, module: str) -> str:
    """Return a module's name in a release, which may have had its file in another folder."""
    parts = module.split(".")
    if source.joinpath(*parts).is_dir():
        return module
    files = (source / "flota").rglob(f"{parts[-1]}.py", recurse_symlinks=True)
    candidates = sorted(file.relative_to(source).with_suffix("").parts for file in files)
    return ".".join(max(candidates, key=lambda other: (len({*other} & {*parts}), -len(other)), default=parts))


def _play(subject: Subject, histories: Sequence[str], python: Path, root: Path) -> Iterator[str]:
    command = [python, "-m", "tests.simulation.comparison.player", subject.player]
    environment = os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(root)}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=root, env=environment, stdin=pipe, stdout=pipe, text=True) as player:
        with player.stdin:
            player.stdin.write("\n".join(histories))
        yield from player.stdout
    if player.returncode:
        raise subprocess.CalledProcessError(player.returncode, command)
