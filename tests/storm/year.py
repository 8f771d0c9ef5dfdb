"""The storm's part `year`: the clocks of all nodes advance by a year while the daemons and the workloads keep running.

Each step is half a month, which is less than the last fifth of a certificate's life, so every node sees its renewal
become due. The root is rotated only at the start of a quarter. A component that never reloads its certificate therefore
has an expired one by the end of the quarter.

- after each step: A daily job must have run once, a new month must have its backup, and a user's certificate must still
  work. A stack is deployed, answers a request and is removed, beside the use of one feature. Nodes must renew the
  certificates that are due.
- at the start of each quarter: The root is rotated three times, and unused images are removed. The certificates of that
  day expire before the quarter ends.
- at the end: Every connection to a manager is broken. A worker leaves, is refused with the first day's token, and joins
  again. Every feature is used again, and all services are removed.

The histories of tasks and events and the Raft log have lower limits than usual, so that they are full after the first
quarter. Two rows are added to the report:

- daemons that restarted: a daemon, worker or manager with a new process id.
- growth that does not level off: a count whose minimum rises from the second quarter to the third, and again to the
  fourth, by more than 3 MiB of memory, 2 descriptors, 4 threads, 2 processes or 10 files.
"""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from cryptography import x509

from tests.storm import checks, faults, growth, inventory, membership
from tests.storm.record import Record, now
from tests.storm.storm import Storm, repeated
from tests.storm.year_features import YearFeatures

MINUTES = 7.0
_STEPS_A_QUARTER = 6
_STEPS = growth.QUARTERS * _STEPS_A_QUARTER
_STEP = 366 * 86400 // _STEPS
# Enough root CA rotations that a leak of one descriptor per rotation is detected.
_ROTATIONS_A_QUARTER = 3
# The managers' event history must be full after a quarter, or its growth would look like a leak. Its size has no
# setting, so patch it like a seeded bug.
SHORT_HISTORY = {"flota.manager.store.watch": [("retained: int = 10_000", "retained: int = 400")]}


@dataclass
class YearRecord(Record):
    # One sample of all nodes for each clock step (growth.py).
    samples: list[dict] = field(default_factory=list)
    restarts: list[tuple[float, str]] = field(default_factory=list)


class YearStorm(Storm):
    record_kind, features_kind = YearRecord, YearFeatures

    def run(self, seconds, _):
        """Run the year. Each step completes its minimum work, even if that exceeds its share of `seconds`."""
        with repeated(self.witness.poll, 0.1):
            self._begin()
            with repeated(self._read_verdicts, 1.0):
                with self._requests():
                    self._year(seconds)
                    self._break_connections()
                    self._rejoin()
                    self._recover()
                    self._features.use_all()
                    self._features.require(YearFeatures.stack)
                self._wait_until_status_clears()
                self._read_rows()
            self._remove_all()
        self._read_logs()

    def _begin_others(self):
        """Omits the schedule and the canaries, whose checks assume a clock that does not step."""
        # With the defaults, the history of tasks and the Raft log would still be filling up when the year ends.
        self.flota("swarm", "update", "--task-history-limit", "1", "--snapshot-interval", "100")

    def _year(self, seconds):
        self._daemons = {name: inventory.daemons(node) for name, node in self.lab.nodes.items()}
        self._uses, self._work = itertools.cycle(YearFeatures.USES), self._shuffled(faults.WORK)
        for number in range(_STEPS):
            end = now() + seconds / _STEPS
            if number % _STEPS_A_QUARTER == 0:
                self._begin_quarter()
            with self.event(f"the clocks advance to day {(number + 1) * _STEP // 86400}"):
                self.machines.advance_clocks(_STEP)
                for use in YearFeatures.AFTER_EACH_STEP:
                    self._features.require(use)
                next(self._work)(self)
                self._use_features(end)
                self.wait(self._are_renewed, "every node renews its certificate when it is due")
                self._tidy()
                self._sample()
                self._check_daemons()

    def _begin_quarter(self):
        with self.event(f"the root is rotated {_ROTATIONS_A_QUARTER} times, and unused images are removed"):
            for _ in range(_ROTATIONS_A_QUARTER):
                self.flota("swarm", "ca", "--rotate", "--quiet")
                # A user's certificate survives only one rotation without being used.
                self._features.require(YearFeatures.user_certificate)
            self.flota("image", "prune", "--all-nodes", "--all", "--force", "--build-cache")

    def _use_features(self, end):
        """Exercise features until about `end`. In parallel with each feature, deploy and remove a stack."""
        with ThreadPoolExecutor(1) as thread:
            while True:
                began, stack = now(), thread.submit(self._features.require, YearFeatures.stack)
                self._features.require(next(self._uses))
                stack.result()
                if now() + (now() - began) / 2 > end:
                    return

    def _are_renewed(self):
        """Whether every node's certificate outlasts the next step."""
        files = (node.disk / "flota/identity/cert.pem" for node in self.lab.nodes.values())
        ends = (x509.load_pem_x509_certificate(file.read_bytes()).not_valid_after_utc for file in files)
        return all(end.timestamp() > self.machines.date() + _STEP + 3600 for end in ends)

    def _tidy(self):
        """Remove finished jobs. flota keeps them until a user removes them, so they would count as growth."""
        names = {service.spec.annotations.name for service in self._services()}
        if done := [job for job in self.record.jobs[:-1] if job in names and self._has_succeeded(job)]:
            self.flota("service", "rm", *done)

    def _sample(self):
        samples = self.record.samples
        samples.append({key: count for node in self.lab.nodes.values() for key, count in growth.sample(node).items()})
        self.record.files["samples"] = growth.listing(samples)

    def _check_daemons(self):
        for name, node in self.lab.nodes.items():
            before, self._daemons[name] = self._daemons[name], inventory.daemons(node)
            self.record.restarts += [(now(), f"{name}: its {role} ended") for role, _ in before - self._daemons[name]]

    def _break_connections(self):
        """Force all nodes to reconnect, because an open connection hides an outdated certificate."""
        with self.fault("every manager is cut off from all other nodes for 7 s", self.managers) as event:
            event.silent = tuple(self.lab.nodes)
            for manager in self.managers:
                self.lab.partition([manager], self.others([manager]))
            time.sleep(7)
            self.lab.heal()
        self._check_daemons()

    def _rejoin(self):
        def first_token(node):
            def join_token(features, number):
                features.refuse_first_token(node)

            self._features.require(join_token)

        membership.rejoin(self, first_token)

    def _moment_of(self, unix_time):
        return self.record.began + (super()._moment_of(unix_time) - self.record.began + _STEP / 2) % _STEP - _STEP / 2


def unbounded_growth(record):
    return [(record.ended, text) for text in growth.findings(record.samples)]


_SHARED = (
    checks.stopped_without_need,
    checks.two_writers,
    checks.acknowledged_lost,
    checks.jobs_run_twice,
    checks.requests_failed,
    checks.problems_lingering,
    checks.updates_without_verdict,
)
ROWS = (
    *(row for row in checks.ROWS if row.check in _SHARED),
    checks.FEATURES,
    checks.Row("daemons that restarted", lambda record: record.restarts),
    checks.Row("growth that does not level off", unbounded_growth, lambda record: len(growth.levels(record.samples))),
    checks.UNRECOVERED,
    checks.ERRORS,
    checks.LEFTOVERS,
)
