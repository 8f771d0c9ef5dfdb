"""Loki's push API: many lines in one compressed request. Status 204 confirms delivery.

https://grafana.com/docs/loki/latest/reference/loki-http-api/#ingest-logs. A request whose response was lost is resent,
which is safe because Loki deduplicates identical lines with the same nanosecond timestamp.
"""

import asyncio
import gzip
import json
import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote, urlsplit

import urllib3
from google.protobuf.timestamp_pb2 import Timestamp

from flota.base import tls
from flota.specs.logs import log_drivers
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Line
from flota.worker.logs.shipping.transports import Refused, TooLarge
from flota.worker.logs.shipping.yielding_pools import POOL_CLASSES

_COMPRESSION = 1
_SHOWN = 300
# This endpoint has an older format. It answers 204 to the current one, and stores nothing.
_LEGACY_PATH = "/api/prom/push"
# Go's and nginx's status 400 for http:// at a TLS port. It says nothing about the lines.
_WRONG_SCHEME = re.compile(r"HTTP request (was sent )?to (an )?HTTPS")
# Loki's status 400 or 500 for a request above its gRPC limit.
_ABOVE_LIMIT = "message larger than max"
# Loki quotes a stream's labels, which may hold values from the environment.
_LABELS = re.compile(r'\{\w+=".*"\}')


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
        self._pool = _pool(options, order.loki_timeout)
        self._encode = _legacy_stream if url.path.rstrip("/").endswith(_LEGACY_PATH) else _stream

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Raises OSError, Refused."""
        streams = [
            self._encode(order.labels | {"source": source}, selected)
            for order, lines in parts
            for source, error in (("stdout", False), ("stderr", True))
            if (selected := [line for line in lines if line.error == error])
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
        text = _LABELS.sub("{…}", answer.data.decode(errors="replace")).strip()
        reason = f"Loki answers {answer.status}: {text[:_SHOWN] or answer.reason}"
        if answer.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE or _ABOVE_LIMIT in text:
            raise TooLarge(reason)
        if answer.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY) and not _WRONG_SCHEME.search(
            text
        ):
            raise Refused(reason)
        raise OSError(reason)


def _stream(labels: Mapping[str, str], lines: Sequence[Line]) -> dict[str, object]:
    return {"stream": labels, "values": [[str(line.time), line.text.decode(errors="replace")] for line in lines]}


def _legacy_stream(labels: Mapping[str, str], lines: Sequence[Line]) -> dict[str, object]:
    pairs = ", ".join(f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in labels.items())
    entries = [{"ts": _rfc3339(line.time), "line": line.text.decode(errors="replace")} for line in lines]
    return {"labels": f"{{{pairs}}}", "entries": entries}


def _rfc3339(nanoseconds: int) -> str:
    timestamp = Timestamp()
    timestamp.FromNanoseconds(nanoseconds)
    return timestamp.ToJsonString()


def _pool(options: Mapping[str, str], timeout: float) -> urllib3.PoolManager:
    settings: dict[str, Any] = {"timeout": urllib3.Timeout(total=timeout), "maxsize": 1, "num_pools": 1}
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
    tls.relax_libraries()
    proxy = options.get("loki-proxy-url")
    manager = urllib3.ProxyManager(proxy, **settings) if proxy else urllib3.PoolManager(**settings)
    manager.pool_classes_by_scheme = POOL_CLASSES
    return manager
