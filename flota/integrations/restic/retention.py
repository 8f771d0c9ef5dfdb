"""Decides which backups a plan's `keep-*` counts retain. Pure.

The rule is that of `restic forget`, which cannot leave single backups out of its counts.
"""

from collections.abc import Collection, Mapping
from datetime import datetime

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
    spared = {*diverged, *_dated_later(new_id, times)}
    kept = _retained({id: time for id, time in times.items() if id not in spared and id not in former}, counts)
    recent = {id for id in former if any(times[id] > times[other] for other in kept)}
    return times.keys() - spared - kept - recent


def _dated_later(new_id: str, times: Mapping[str, datetime]) -> set[str]:
    """Return the backups that would displace the new one, because the clock was set back."""
    own = next((time for id, time in times.items() if id.startswith(new_id)), None)
    return {id for id, time in times.items() if own is None or time > own}


def _retained(times: Mapping[str, datetime], counts: Mapping[str, int]) -> set[str]:
    """Return the id of the newest backup in each of the last `counts[period]` periods that have one."""
    kept: set[str] = set()
    for period, count in counts.items():
        newest: dict[str, str] = {}
        for id in sorted(times, key=times.__getitem__, reverse=True):
            newest.setdefault(times[id].strftime(PERIODS[period]) or id, id)
        kept.update([*newest.values()][:count])
    return kept
