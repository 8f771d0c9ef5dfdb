"""Counts the errors that tasks answer with, by backend and status. HAProxy's statistics have only status classes. Pure.

The counts are in the frontend's stick table, so they cover routes that are added at run time. Other responses do not
touch the table. Stick counters 0 and 1 belong to backend_rules.py.
"""

import re
from collections import Counter

# Not counted: 501 and 505 (the client's method or HTTP version), and 503 with Retry-After (a maintenance page).
_IS_ERROR = "{ status 500 502 504 506:599 } || { status 503 } !{ res.fhdr(retry-after) -m found }"
RULES = (
    "stick-table type string len 128 size 100k store http_req_cnt",
    f"http-response track-sc2 status,concat(/,txn.route) if {_IS_ERROR}",
)
COMMAND = "show table door"
_ENTRY = re.compile(r" key=([0-9]+)/(\S+) .* http_req_cnt=([0-9]+)")


def parse(table: str) -> Counter[tuple[str, str]]:
    """Parse the output of COMMAND into the counts since the process started, by backend and status."""
    return Counter({(backend, status): int(count) for status, backend, count in _ENTRY.findall(table)})
