"""Counts the errors that tasks answer with, by backend and status. HAProxy's statistics have only status classes. Pure.

The counts are in the frontend's stick table, so they cover routes that are added at run time. Other responses do not
touch the table. Stick counters 0 and 1 belong to backend_rules.py.
"""

import re
from collections import Counter

# Not counted: 501 and 505 (the client's method or HTTP version), and 503 with Retry-After (a maintenance page).
_ERRORS = ("{ status 500 502 504 506:599 }", "{ status 503 } !{ res.fhdr(retry-after) -m found }")
TABLE = "stick-table type string len 128 size 100k store http_req_cnt"
COMMAND = "show table door"
_ENTRY = re.compile(r" key=([0-9]+)/(\S+) (?:(?! key=).)* http_req_cnt=([0-9]+)")


def rule(from_task: str) -> str:
    """Return a frontend's rule that counts errors. `from_task` is the condition that a task sent the response."""
    condition = " || ".join(f"{error} {from_task}" for error in _ERRORS)
    return f"http-response track-sc2 status,concat(/,txn.route) table door if {condition}"


def parse(table: str) -> Counter[tuple[str, str]]:
    """Parse the output of COMMAND into the counts since the process started, by backend and status."""
    return Counter({(backend, status): int(count) for status, backend, count in _ENTRY.findall(table)})
