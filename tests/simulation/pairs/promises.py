"""The model of docs/reference/storage.md, judged by the rows that programs find and by what the user has declared.

1. No task starts without data that was not given up.
2. No storage has two writers that were not declared.
3. Once the faults have ended, every service runs, and sees its data.

Every program adds a row to each storage that it may write to, at its start and then every second. From the managers,
this module learns only which changes they have accepted, and the time of a promoted copy.
"""

import asyncio
import math
import os
from dataclasses import dataclass, field

from tests.simulation.orchestration.rules import BrokenRule

LOST_DATA, TWO_WRITERS, DOWN = "lacks data", "two writers", "does not run"
# Seconds of contact in which a node tells the managers of the first write to a VOLUME. Until then it ties nothing.
_REPORT_TIME = 3
_LOCAL_PATHS = ("bind", "device")
_IMPLICIT = ("implicit", "shipped")
_UNFENCED = ("share", "shared-bind")


@dataclass
class Intent:
    """What the user has asked of one service, from its creation to its removal."""

    # Its name in the history. A service that replaces it has the same.
    name: str
    # The kind of storage at each path of the container.
    kinds: dict[str, str]
    replicas: int
    starts_first: bool
    has_lost_after: bool
    read_only: set[str]
    # When the service last had several replicas.
    several_until: float = 0.0
    renewals: int = 0
    is_removed: bool = False

    def scale(self, replicas, now):
        self.several_until = now if self.replicas > 1 else self.several_until
        self.replicas = replicas

    def had_several_since(self, time):
        return self.replicas > 1 or self.several_until > time

    @property
    def runs_side_by_side(self):
        """Whether each task has its own copy of shipped files. A volume makes its only writer stop first."""
        written = {kind for target, kind in self.kinds.items() if target not in self.read_only}
        return self.replicas > 1 or (self.starts_first and written <= {"bind", "shared-bind", *_IMPLICIT})

    @property
    def has_caches(self):
        """Whether its VOLUMEs may start anew."""
        kinds = set(self.kinds.values())
        is_copied = kinds & {"mirrored", "copied", "copied-slots"}
        return not is_copied and (self.has_lost_after or "leased-share" in kinds)


@dataclass
class Storage:
    name: str
    kind: str
    # The rows that every later program must find, with their times.
    rows: dict[str, float] = field(default_factory=dict)
    # All programs that have it open, and those of them whose rows count.
    writers: list[Writer] = field(default_factory=list)
    counted: list[Writer] = field(default_factory=list)
    # Whether each node may have its own directory, and the machine of the latest writer.
    is_per_node: bool = False
    machine: object = None
    # For a VOLUME: the seconds for which its node could report it.
    contact: int = 0

    def give_up(self, since=-math.inf):
        self.rows = {row: time for row, time in self.rows.items() if time < since}
        self.counted = []
        self.contact = self.contact if self.rows else 0

    @property
    def required(self):
        return self.rows.keys() if self.kind not in _IMPLICIT or self.contact >= _REPORT_TIME else set()


@dataclass(eq=False)
class Writer:
    program: object
    intent: Intent
    file: int


def _rows_in(directory):
    file = directory / "rows"
    return set(file.read_text().split()) if file.exists() else set()


class Promises:
    """machines.py reports the programs, and player.py the user's intents."""

    def __init__(self, world):
        self._world = world
        self.programs, self.timeline, self.intents = [], [], {}
        # The intent of the service that is being created.
        self.next_intent = None
        self.promotions = 0
        self._storages, self._of_volume, self._promoted = {}, {}, {}
        # The programs whose node the user has drained. That declares an unreachable node dead.
        self._written_off = []
        self._count, self._files, self._broken = 0, [], []

    def note(self, text):
        self.timeline.append(f"{asyncio.get_running_loop().time():7.2f} {text}")

    def name_of(self, program):
        node = self._world.machines.index(program.machine) + 1
        return f"{program.task.service_annotations.name}.{program.task.slot} ({program.task.id[:5]}) on node{node}"

    def failure(self, text):
        return BrokenRule("\n".join([text, *self.timeline, self._world.snapshot()]))

    # What the user gives up.

    def write_off(self, machine):
        self._written_off += (one for one in self.programs if one.machine is machine and one.ended is None)

    def check(self):
        """Note what the user's accepted changes and the promotions give up. Called after every transaction."""
        services = self._world.store.services
        for service in services:
            spec = service.spec
            intent = self.intents.setdefault(service.id, self.next_intent)
            intent.scale(spec.replicated.replicas, self._world.clock.now())
            intent.has_lost_after |= spec.lost_after.HasField("duration")
            # Only a renewal forces an update.
            if spec.task.force_update > intent.renewals:
                intent.renewals = spec.task.force_update
                for target in intent.kinds:
                    self._storages.pop((service.id, target), None)
        for service_id, intent in self.intents.items():
            intent.is_removed = services.get(service_id) is None
        for home in self._world.store.volume_homes:
            if home.HasField("promoted") and self._promoted.get(home.id) != home.promoted:
                self._promoted[home.id] = home.promoted
                self.promotions += 1
                self.note(f"{home.name} is promoted on {home.hostname}")
                if (storage := self._of_volume.get(home.name)) is not None:
                    storage.give_up(home.promoted.taken_at.ToNanoseconds() / 1e9 - 0.001)

    # What programs do.

    def _storage(self, program, mounted):
        service_id = program.task.service_id
        kind = self.intents[service_id].kinds[mounted.target]
        key = mounted.source or (service_id, mounted.target)
        return self._storages.setdefault(key, Storage(mounted.source or mounted.target, kind))

    def started(self, program):
        self.programs.append(program)
        self.note(f"{self.name_of(program)} starts")
        intent = self.intents[program.task.service_id]
        for mounted in program.machine.kernel.mounted(program.task.id):
            storage = self._storage(program, mounted)
            self._note_consent(storage, program, intent)
            self._check_rows(storage, program, mounted)
            if mounted.is_written:
                self._check_writers(storage, program, intent, mounted)
                file = os.open(mounted.directory / "rows", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
                self._files.append(file)
                storage.writers.append(writer := Writer(program, intent, file))
                if storage.kind != "shipped" or not intent.runs_side_by_side:
                    storage.counted.append(writer)
                storage.machine, self._of_volume[mounted.directory.parent.name] = program.machine, storage
                self._write(storage, writer)

    def _note_consent(self, storage, program, intent):
        """Give up the data if the service's declaration lets this program start without it."""
        if storage.kind in _IMPLICIT:
            if intent.replicas > 1 or intent.has_caches or not storage.required:
                storage.give_up()
            return
        if storage.kind in _LOCAL_PATHS and storage.machine is None and intent.had_several_since(0):
            storage.is_per_node = True
        is_left = storage.kind in _LOCAL_PATHS and (storage.is_per_node or intent.has_lost_after)
        if (is_left or storage.kind == "cache") and storage.machine is not program.machine:
            storage.give_up()

    def _check_rows(self, storage, program, mounted):
        if lacking := storage.required - _rows_in(mounted.directory):
            count = f"{len(lacking)} of {len(storage.rows)} rows"
            self._broken.append(f"{self.name_of(program)} {LOST_DATA}: {count} of {storage.name}")

    def _check_writers(self, storage, program, intent, mounted):
        file = mounted.directory / "rows"
        for other in (one for one in storage.writers if one.program.ended is None):
            is_same_file = file.exists() and os.path.samestat(file.stat(), os.fstat(other.file))
            # Two directories are one storage as long as the rows of both count.
            is_same = is_same_file or (other in storage.counted and storage.required)
            if is_same and not self._is_declared(storage, program, intent, other):
                names = f"{self.name_of(program)} and {self.name_of(other.program)}"
                self._broken.append(f"{storage.name} has {TWO_WRITERS}: {names}")

    def _is_declared(self, storage, program, intent, other):
        if other.intent.name != intent.name:
            return True
        if other.intent is intent and storage.kind.endswith("bind") and intent.starts_first:
            return True
        if intent.had_several_since(other.program.started) and not storage.kind.endswith("slots"):
            return storage.kind not in _IMPLICIT
        if storage.kind in _UNFENCED and other.program.machine is not program.machine:
            return intent.has_lost_after or other.intent.has_lost_after or other.program in self._written_off
        return False

    def stopped(self, program):
        self.note(f"{self.name_of(program)} is told to stop")

    def _write(self, storage, writer):
        self._count += 1
        os.write(writer.file, f"{self._count}\n".encode())
        if writer in storage.counted:
            storage.rows[str(self._count)] = self._world.clock.now()

    async def watch(self):
        while not self._broken:
            await asyncio.sleep(1)
            for storage in self._storages.values():
                for writer in (one for one in storage.writers if one.program.ended is None):
                    self._write(storage, writer)
                if storage.kind in _IMPLICIT and storage.contact < _REPORT_TIME:
                    storage.contact = storage.contact + 1 if self._can_report(storage) else 0
        raise self.failure(self._broken[0])

    def _can_report(self, storage):
        running = [one for one in storage.writers if one.program.ended is None]
        if len(running) != 1 or running[0] not in storage.counted or running[0].intent.replicas != 1:
            return False
        machine = running[0].program.machine
        return machine.is_reachable and machine.connected and self._world.term is not None

    def absent(self):
        """Describe a service that lacks a replica or has one too many, or return ""."""
        for service_id, intent in self.intents.items():
            slots = [program.task.slot for program in self._world.programs(service_id)]
            wanted = 0 if intent.is_removed else intent.replicas
            if not len(slots) == len(set(slots)) == len(self._world.up(service_id)) == wanted:
                return f"{intent.name} {DOWN} as declared: {len(slots)} of {wanted} replicas"
        return ""

    def check_running(self):
        """Check that the running programs, also those that only read, have the data."""
        for program in (one for one in self.programs if one.ended is None):
            for mounted in program.machine.kernel.mounted(program.task.id):
                storage = self._storage(program, mounted)
                if not mounted.is_written or any(one.program is program for one in storage.counted):
                    self._check_rows(storage, program, mounted)
        if self._broken:
            raise self.failure(self._broken[0])

    def close(self):
        for file in self._files:
            os.close(file)
