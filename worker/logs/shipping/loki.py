"""Loki's push API: many lines in one compressed request. Status 204 confirms delivery.

https://grafana.com/docs/loki/latest/reference/loki-http-api/#ingest-logs. A request whose response was lost is resent,
which is safe because Loki deduplicates identical lines with the same nanosecond timestamp.
"""

import asyncio
import gzip
import json
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote, urlsplit

import structlog
import urllib3

from flota.v1 import log_drivers
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Line

_log = structlog.get_logger("logs")
_LIMIT = 10.0
_COMPRESSION = 1
_TOO_MANY = 429
_SHOWN = 300


class Loki:
    """A Loki client. `order` is the log configuration of any container that uses this collector."""

    def __init__(self, order: Order) -> None:
        """Raises OSError for certificates that cannot be read."""
        options = order.options
        url = urlsplit(options["loki-url"])
        host = f"[{url.hostname}]" if ":" in (url.hostname or "") else url.hostname
        self._url = url._replace(netloc=f"{host}:{url.port}" if url.port else f"{host}").geturl()
        self._headers = {"Content-Type": "application/json", "Content-Encoding": "gzip", "User-Agent": "flota"}
        if url.username:
            who = f"{unquote(url.username)}:{unquote(url.password or '')}"
            self._headers |= urllib3.make_headers(basic_auth=who)
        if tenant := options.get("loki-tenant-id"):
            self._headers["X-Scope-OrgID"] = tenant
        self._pool = _pool(options)

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Raises OSError."""
        streams = [
            {"stream": order.labels | {"source": source}, "values": values}
            for order, lines in parts
            for source, error in (("stdout", False), ("stderr", True))
            if (values := [_value(line) for line in lines if line.error == error])
        ]
        body = json.dumps({"streams": streams}, ensure_ascii=False, separators=(",", ":")).encode()
        await asyncio.to_thread(self._push, gzip.compress(body, _COMPRESSION))

    def close(self) -> None:
        """Close the connections. The next `take` reconnects."""
        self._pool.clear()

    def _push(self, body: bytes) -> None:
        try:
            answer = self._pool.request(
                "POST", self._url, body=body, headers=self._headers, retries=False, redirect=False
            )
        except urllib3.exceptions.HTTPError as error:
            raise OSError(str(error)) from None
        if answer.status < 300:
            return
        reason = f"{answer.status}: {answer.data[:_SHOWN].decode(errors='replace').strip()}"
        if 400 <= answer.status < 500 and answer.status not in (401, 403, 404, _TOO_MANY):
            # A retry would be rejected too: the lines are too old or too long.
            _log.warning("Loki rejected some lines", url=self._url, answer=reason)
            return
        raise OSError(f"Loki answers {reason}")


def _value(line: Line) -> list[str]:
    return [str(line.time), line.text.decode(errors="replace")]


def _pool(options: Mapping[str, str]) -> urllib3.PoolManager:
    settings: dict[str, Any] = {"timeout": urllib3.Timeout(total=_LIMIT), "maxsize": 1, "num_pools": 1}
    if urlsplit(options["loki-url"]).scheme == "https":
        settings |= {
            "ca_certs": options.get("loki-tls-ca-file"),
            "cert_file": options.get("loki-tls-cert-file"),
            "key_file": options.get("loki-tls-key-file"),
        }
        if name := options.get("loki-tls-server-name"):
            settings |= {"server_hostname": name, "assert_hostname": name}
        option = "loki-tls-insecure-skip-verify"
        if log_drivers.switch(option, options.get(option, "")):
            settings |= {"cert_reqs": "CERT_NONE", "assert_hostname": False}
    if proxy := options.get("loki-proxy-url"):
        return urllib3.ProxyManager(proxy, **settings)
    return urllib3.PoolManager(**settings)
