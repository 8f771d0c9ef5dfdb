"""Total memory of several processes: shared pages count once, whether from files or from a fork."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable

_MAPPING = re.compile(r"[0-9a-f]+-[0-9a-f]+ \S+ (\S+ \S+ \d+) *(.*)")
_SHARE = re.compile(r"^Pss_Anon: *(\d+)", re.MULTILINE)


def together_mib(processes: Iterable[tuple[str, str]]) -> float:
    """Resident MiB of processes, given /proc/PID/smaps and /proc/PID/smaps_rollup of each.

    Anonymous memory counts with each process's proportional share. For the pages of a shared file, only the process
    with the most of them counts: processes of one program use about the same pages.
    """
    anonymous = 0
    of_files: dict[str, int] = defaultdict(int)
    for maps, together in processes:
        share = _SHARE.search(together)
        assert share is not None
        anonymous += int(share[1])
        for name, size in _files(maps).items():
            of_files[name] = max(of_files[name], size)
    return (anonymous + sum(of_files.values())) / 1024


def _files(maps: str) -> Counter[str]:
    """Return the resident KiB of each mapped file. A range that is mapped several times counts once."""
    # The key is the file name and the mapping's "offset device inode".
    parts: dict[tuple[str, str], int] = {}
    part, size = ("", ""), 0
    for line in maps.splitlines():
        if mapping := _MAPPING.fullmatch(line):
            part = (mapping[2], mapping[1])
        elif line.startswith("Rss:"):
            size = int(line.split()[1])
        elif line.startswith("Anonymous:"):
            parts[part] = max(parts.get(part, 0), size - int(line.split()[1]))
    found = Counter[str]()
    for (name, _), size in parts.items():
        found[name] += size
    return found
