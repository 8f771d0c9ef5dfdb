"""Decides which backups a plan's `keep-*` counts retain. Pure.

The rule is that of `restic forget` from 0.16 on, which cannot leave single backups out of its counts.
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from itertools import groupby

# The strftime formats that name each kind of period. With `last`, each backup is a period of its own.
PERIODS = {"last": "", "hourly": "%Y%m%d%H", "daily": "%Y%m%d", "weekly": "%G%V", "monthly": "%Y%m", "yearly": "%Y"}


def expired(
    times: Mapping[str, datetime],
    new_id: str,
    counts: Mapping[str, int],
    diverged: Collection[str],
    former: Collection[str],
) -> set[str]:
    """Return the ids in `times` that expire now that the backup `new_id` is written.

    Backups that have `diverged`, and those of the `former` swarm, do not count, so that they displace no others. The
    former swarm's stay until they are older than all that the counts retain.
    """
    later = _dated_later(new_id, times)
    spared, own = {*diverged, *later}, {id: time for id, time in times.items() if id not in former}
    kept = _retained({id: time for id, time in own.items() if id not in spared}, counts)
    # Either clock may be the wrong one, so also keep what the counts retain if the later dates are right.
    kept |= _retained(own, {period: count + len(later) for period, count in counts.items()}) - spared
    recent = {id for id in former if any(times[id] > times[other] for other in kept)}
    return times.keys() - spared - kept - recent


def _dated_later(new_id: str, times: Mapping[str, datetime]) -> set[str]:
    """Return the backups that would displace the new one, because the clock was set back."""
    own = next((time for id, time in times.items() if id.startswith(new_id)), None)
    return {id for id, time in times.items() if own is None or time > own}


def _retained(times: Mapping[str, datetime], counts: Mapping[str, int]) -> set[str]:
    """Return the newest backup of each of the last `counts[period]` periods, and the oldest if there are fewer.

    Each time is in the zone of the node that made the backup, so a period may occur twice.
    """
    kept: set[str] = set()
    ids = sorted(times, key=times.__getitem__, reverse=True)
    for period, count in counts.items():
        periods = {id: times[id].strftime(PERIODS[period]) or id for id in ids}
        newest = [next(same) for _, same in groupby(ids, periods.__getitem__)]
        kept.update([*newest, *ids[-1:]][:count])
    return kept
