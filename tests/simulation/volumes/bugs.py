"""Seeded bugs of leases, copies and moves. Each is a plausible mistake and must break a promise.

Name → the first seed to try, words of the expected error, and the patches.
"""

import math
import shutil
from contextlib import asynccontextmanager

from flota.manager.homes.placement import homes
from flota.manager.volumes.copies import plan, promotion
from flota.manager.volumes.leases import rules
from flota.manager.volumes.moves import decide, writes
from flota.manager.volumes.moves.runner import Runner
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.leases import Leases
from flota.worker.volumes.transfer import receiver

_extend, _withdraw, _record, _copy = Leases._extend, rules.Grants.overdue, plan.record, promotion._copy
_passes, _step = receiver.Passes.__init__, Runner._step


async def _extend_from_now(self, task_id, lease, asked_at):
    await _extend(self, task_id, lease, self._watchdogs().now())


def _withdraw_what_it_has_not_granted(self, leased, tables, now):
    for task in leased:
        if task.holds_lease and not hasattr(self, "has_polled"):
            self._granted_at.setdefault(task.id, -math.inf)
    self.has_polled = True
    return _withdraw(self, leased, tables, now)


def _record_its_end(tx, at, **others):
    return _record(tx, at=at + 3, **others)


def _the_oldest_copy(some, tables, node_id, unfit):
    copies = plan.common_copies(some)
    return _copy(some, tables, node_id or (copies[-1].node_id if copies else ""), unfit)


def _passes_with(**other):
    def make(self, directory, epoch, whole, held, recorded):
        _passes(self, directory, epoch, recorded=recorded, **{"whole": whole, "held": held} | other)

    return [(receiver.Passes, "__init__", make)]


async def _delete(self, volume):
    shutil.rmtree(self.volumes.directory / volume.name)
    return ""


def _never_waits_for_the_stop(self):
    step = _step(self)
    return decide.Step(decide.Action.HAND_OVER) if step.action is decide.Action.STOP else step


def _changes_the_home_anyway(move, tables, now, caught_up):
    step = decide.decide(move, tables, now, caught_up)
    return decide.Step(decide.Action.HAND_OVER) if step.action is decide.Action.STOP else step


@asynccontextmanager
async def _in_use_or_not(self, name):
    yield


BUGS = {
    "LeaseCountsFromItsAnswer": (80, "two writers", [(Leases, "_extend", _extend_from_now)]),
    "NoMargin": (13, "two writers", [(rules, "margin", lambda lease: 0.0)]),
    "NewLeaderDoesNotWait": (1, "two writers", [(rules.Grants, "overdue", _withdraw_what_it_has_not_granted)]),
    "GrantsBesideAHolder": (11, "two writers", [(rules, "is_free_for", lambda task, _: rules.leased_volumes(task))]),
    "PromotesBesideAWriter": (2, "two writers", [
        (promotion, "choose", lambda some, tables, node_id="", unfit=(): promotion.Promotion(
            tuple(some), promotion._copy(some, tables, node_id, unfit), promotion._writers(some, tables))),
    ]),
    "StatesTooYoungAnAge": (1, "older state", [(plan, "record", _record_its_end)]),
    "PromotesAnOlderCopy": (8, "older copy", [(promotion, "_copy", _the_oldest_copy)]),
    "AppliesEachVolumeByItself": (95, "different moments", _passes_with(held=False)),
    "StartsEmptyOnALostDisk": (17, "older state", [
        (homes, "_is_insured", lambda home, tables: False), (homes, "_has_data", lambda home: False),
    ]),
    "DeletesAFormerHome": (4, "on no disk", [(Copies, "_set_aside", _delete)]),
    "MovesWithoutAStop": (18, "older state", [
        (Runner, "_step", _never_waits_for_the_stop), (writes, "decide", _changes_the_home_anyway),
        (Copies, "unused", _in_use_or_not),
    ]),
}  # fmt: skip
