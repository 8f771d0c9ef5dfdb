"""The reverse proxy's metrics: HAProxy's statistics of each route (management.txt, 9.1, version 2.6).

The counters restart at zero whenever a new HAProxy process replaces the old one.
"""

import csv
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

# The timeout in seconds. An answer normally takes milliseconds.
_LIMIT = 2.0
_CODES = ("1xx", "2xx", "3xx", "4xx", "5xx")


class ProxyMetrics(Collector):
    """`ask` returns the output of HAProxy's `show stat`, or "". `routes` maps backends to their hosts and paths.

    Both are called in the thread that serves /metrics.
    """

    def __init__(self, ask: Callable[[], str], routes: Callable[[], Mapping[str, str]]) -> None:
        self._ask = ask
        self._routes = routes

    def describe(self) -> Iterable[Metric]:
        """Return no descriptions: the registry need not check these names for clashes."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics."""
        requests = CounterMetricFamily(
            "flota_route_requests", "Requests answered through a route, by class of status.", labels=["route", "code"]
        )
        received = CounterMetricFamily("flota_route_received_bytes", "Bytes from clients of a route.", labels=["route"])
        sent = CounterMetricFamily("flota_route_sent_bytes", "Bytes to clients of a route.", labels=["route"])
        retries = CounterMetricFamily(
            "flota_route_retries", "Requests that were retried, with the same task or another.", labels=["route"]
        )
        seconds = GaugeMetricFamily(
            "flota_route_response_seconds", "Mean time to answer the last 1,024 requests of a route.", labels=["route"]
        )
        tasks = GaugeMetricFamily("flota_route_tasks", "Tasks that a route leads to.", labels=["route"])
        routes = self._routes()
        # Several routers from Traefik's labels may share a host and path.
        by_route: dict[str, list[dict[str, str]]] = {}
        for row in csv.DictReader(self._ask().removeprefix("# ").splitlines()):
            if row["svname"] == "BACKEND" and row["pxname"] in routes:
                by_route.setdefault(routes[row["pxname"]], []).append(row)
        for route, rows in by_route.items():
            for code in _CODES:
                requests.add_metric([route, code], sum(_numbers(rows, f"hrsp_{code}")))
            received.add_metric([route], sum(_numbers(rows, "bin")))
            sent.add_metric([route], sum(_numbers(rows, "bout")))
            retries.add_metric([route], sum(_numbers(rows, "wretr") + _numbers(rows, "wredis")))
            seconds.add_metric([route], max(_numbers(rows, "ttime")) / 1000)
            tasks.add_metric([route], max(_numbers(rows, "act")))
        yield from (requests, received, sent, retries, seconds, tasks)


def statistics(admin: Path) -> str:
    """HAProxy's answer to `show stat`; "" if HAProxy does not run. Blocks for two seconds at most."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_LIMIT)
            connection.connect(str(admin))
            connection.sendall(b"show stat\n")
            parts = []
            while part := connection.recv(1 << 16):
                parts.append(part)
            return b"".join(parts).decode(errors="replace")
    except OSError:
        return ""


def _numbers(rows: Iterable[Mapping[str, str]], column: str) -> list[float]:
    return [float(row[column] or 0) for row in rows]
