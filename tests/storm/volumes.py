"""The storm's part `volumes`: the volume of a busy PostgreSQL server is moved, replicated and failed over."""

import itertools
import shutil
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import grpc

from flota.v1.volume_copies_pb2 import ListHomesRequest
from flota.v1.volume_copies_pb2_grpc import VolumeCopiesStub
from tests.storm import faults, machine_faults
from tests.storm.checks import ERRORS, LEFTOVERS, UNRECOVERED, Row
from tests.storm.record import Record, now
from tests.storm.storm import Storm, repeated
from tests.storm.workloads import NETWORK, PSQL, Workload

_MOUNT = "source=db,target=/data,copies=2,every=3s,pause=3s,lease=10s,on-loss={}"
_IMAGE = "storm/postgres:latest"
# Little memory and frequent checkpoints: the files change all the time, and in many places.
_DATABASE = """
if [ ! -d /data/cluster ]; then
  rm -rf /data/new
  initdb --pgdata=/data/new --auth=trust --no-locale --no-sync --data-checksums --wal-segsize=1 >/dev/null || exit
  echo 'host all all all trust' >>/data/new/pg_hba.conf
  postgres --single -D /data/new postgres >/dev/null <<END || exit
create extension amcheck
create table entries (id text primary key)
create table accounts as select id, 0 as balance, repeat('x', 200) as filler from generate_series(1, 20000) id
create unique index on accounts (id)
create index on accounts (balance)
END
  sync -f /data/new; mv /data/new /data/cluster; sync /data
fi
exec postgres -D /data/cluster -c listen_addresses=* -c shared_buffers=1MB -c jit=off \\
  -c min_wal_size=2MB -c max_wal_size=4MB
"""
# Each transaction adds one entry, and 20 to the sum of the balances.
_CLIENT = f"""
while sleep 0.2; do
  read -r began _ </proc/uptime
  {PSQL} -c "insert into entries values ('$TASK-$began');
    update accounts set balance = balance + 1
    where id in (select generate_series($RANDOM % 1000 + 1, 20000, 1000))" || continue
  read -r time _ </proc/uptime
  echo "$time $TASK-$began" >>/storm/acknowledged
done
"""
_EXAMINE = f"""
{PSQL} -c 'select id from entries' >/storm/stored.new || exit
sum=$({PSQL} -c 'select (select sum(balance) from accounts) - 20 * count(*) from entries') || exit
pg_amcheck -h db -U postgres --heapallindexed --parent-check postgres >/storm/examined.new 2>&1 \\
  || echo "pg_amcheck ended with $?" >>/storm/examined.new
[ "$sum" = 0 ] || echo "the balances are off by $sum" >>/storm/examined.new
mv /storm/stored.new /storm/stored; mv /storm/examined.new /storm/examined
"""
_ON_A_MANAGER = ("--constraint", "node.role==manager")
_DB = Workload(
    "db",
    _DATABASE,
    _IMAGE,
    stop="INT",
    flags=("--mount", _MOUNT.format("copy"), "--constraint", "node.role==worker"),
)


@dataclass
class VolumeRecord(Record):
    # For each promotion: the time that flota stated for the copy, and when the promotion was seen.
    promotions: list[tuple[float, float]] = field(default_factory=list)
    moves: int = 0
    examinations: int = 0
    # Findings, as (time, text).
    damage: list[tuple[float, str]] = field(default_factory=list)
    not_presumed_lost: list[tuple[float, str]] = field(default_factory=list)


class VolumeStorm(Storm):
    record_kind = VolumeRecord

    def run(self, seconds, chosen):
        self.on_loss, self._promoted, self._examined = "copy", None, 0
        with repeated(self.witness.poll, 0.1), repeated(self._note_promotion, 0.25):
            self._take_inventory()
            self.flota("network", "create", "--driver", "overlay", NETWORK)
            self.create(_DB)
            self.create(Workload("client", _CLIENT, _IMAGE, flags=_ON_A_MANAGER))
            self.wait_until_safe()
            self._wait_for_whole_cycle()
            if self.record.unrecovered:
                raise RuntimeError(f"the database did not start: {self.record.unrecovered[0][1]}")
            self.record.began = now()
            for fault in self._series(chosen, now() + seconds):
                if self.record.unrecovered:
                    break
                self.next_node = self.home().hostname
                time.sleep(self.random.uniform(0, 3))
                fault(self)
                self.wait_until_safe()
                if len(self.record.promotions) > self._examined:
                    self._examine()
            self.record.moves = self.home().epoch - 1 - len(self.record.promotions)
            self.record.acknowledged = self._acknowledged()
            self._examine()
            self._remove_all()
        self._read_logs()

    def home(self):
        return self.wait(self._home, "the volume has a home")

    def _home(self):
        stub = VolumeCopiesStub(self.swarm.channel(self.manager()))
        return next(iter(stub.ListHomes(ListHomesRequest(names=["db"]), timeout=2).homes), None)

    def _note_promotion(self):
        with suppress(grpc.RpcError):
            if (home := self._home()) and home.HasField("promoted") and home.promoted != self._promoted:
                self._promoted = home.promoted
                taken = _since_boot(home.promoted.taken_at)
                self.record.promotions.append((taken, now()))
                print(self.record.clock(now()), f"  promoted on {home.hostname}, {now() - taken:.1f} s old", flush=True)

    def wait_until_safe(self):
        since = now()

        def is_copied():
            home = self._home()
            return not home.former_homes and any(_since_boot(copy.taken_at) > since for copy in home.copies)

        self.wait(lambda: max(self._acknowledged().values(), default=0) > since, "the database takes rows")
        self.wait(is_copied, "the volume has a new copy")

    def _wait_for_whole_cycle(self):
        """Wait for a complete sync cycle, without trusting a copy's reported time, which may be wrong.

        A copy from before initdb would yield a new database, which would hide any corruption.
        """
        seen = set()

        def has_changed_twice():
            seen.update(copy.taken_at.ToNanoseconds() for copy in self._home().copies)
            return len(seen) > 2

        self.wait(has_changed_twice, "a sync cycle begins and ends")

    def set_on_loss(self, rule):
        if rule != self.on_loss:
            with self.event(f"db is updated to on-loss={rule}"):
                self.flota("service", "update", "--mount-add", _MOUNT.format(rule), "db")
            self.on_loss = rule
            self.wait_until_safe()

    def _examine(self):
        self._examined = len(self.record.promotions)
        self.record.examinations += 1
        name, result = f"examine{self.record.examinations}", self.folder / "examined"
        self.create(Workload(name, _EXAMINE, _IMAGE, flags=("--mode", "replicated-job", *_ON_A_MANAGER)))
        if self.wait(result.exists, "the database is examined"):
            self.record.damage += [(now(), line) for line in result.read_text().splitlines()]
            self.record.stored = set((self.folder / "stored").read_text().split())
            result.unlink()


def _since_boot(stamp):
    return stamp.ToNanoseconds() / 1e9 - (time.time() - now())


# Faults. Each starts with the database running and its volume replicated. `next_node` is the volume's home node.


def move(storm):
    others = [name for name in storm.others([storm.next_node]) if name not in storm.managers]
    target = storm.random.choice(others)
    with storm.event(f"the volume is moved from {storm.next_node} to {target}"):
        storm.flota("volume", "move", "--quiet", "db", target)


def _lose(storm, what, outage, back, on_loss="copy"):
    """Keep the volume's home node unreachable until another node has taken over."""
    storm.set_on_loss(on_loss)
    home = storm.home()
    node = home.hostname
    with storm.fault(f"{node} {what}", [node]), outage(node):
        if on_loss != "copy":
            storm.flota("volume", "promote", "db")
        storm.wait(lambda: any(run.node != node for run in storm.record.alive("db")), "the database runs elsewhere")
    if back:
        aside = storm.lab.nodes[node].disk / f"flota/volumes/db.diverged-{home.epoch}/_data/cluster"
        storm.wait_until_safe()
        if aside.exists():
            shutil.rmtree(aside.parents[1])
        else:
            storm.record.not_presumed_lost.append((now(), f"{node} has no db.diverged-{home.epoch}"))


def _off(storm, new_disk=False):
    @contextmanager
    def outage(node):
        storm.machines.power_off(node)
        yield
        storm.machines.power_on(node, without="volumes" if new_disk else "")

    return outage


def lost_disk(storm):
    _lose(storm, "loses its disk", _off(storm, new_disk=True), back=False)


def promote_by_hand(storm):
    _lose(storm, "loses power, and the copy is promoted by hand", _off(storm), back=True, on_loss="wait")


def long_cut(storm):
    @contextmanager
    def outage(node):
        storm.lab.partition([node], storm.others([node]))
        yield
        storm.lab.heal()

    _lose(storm, "is cut off for longer than its lease", outage, back=True)


def long_stall(storm):
    _lose(storm, "stalls for longer than its lease", lambda node: faults.suspended(storm, node), back=True)


FAULTS = (move, move, faults.drain, lost_disk, promote_by_hand, long_cut, long_stall, faults.cut, faults.cut_leader)
FAULTS += (machine_faults.slow_disks, machine_faults.pauses)


# Checks.


def two_writers(record):
    runs = sorted(record.runs_of("db"), key=lambda run: run.started)
    for first, second in itertools.combinations(runs, 2):
        if second.started < first.ended:
            yield second.started, f"{second} started while {first} ran"


def is_given_up(record, moment):
    """Whether a row written at `moment` falls between the time of a copy and that copy's promotion."""
    return any(taken <= moment <= promoted for taken, promoted in record.promotions)


def rows_lost(record):
    for row, moment in record.acknowledged.items():
        if row not in record.stored and not is_given_up(record, moment):
            yield moment, f"row {row} was acknowledged, and is not in the database"


ROWS = (
    Row("moments with two writers", two_writers, lambda record: len(record.runs_of("db"))),
    Row("rows lost, but for those after a promoted copy", rows_lost, lambda record: len(record.acknowledged)),
    Row("findings of pg_amcheck, and wrong balances", lambda record: record.damage, lambda record: record.examinations),
    Row("former homes that were not set aside", lambda record: record.not_presumed_lost),
    UNRECOVERED,
    ERRORS,
    LEFTOVERS,
)


def summary(record):
    lost = len(record.acknowledged.keys() - record.stored)
    return f"{record.moves} moves and {len(record.promotions)} promotions, which gave up {lost} rows"
