"""Updates of HAProxy's program, with fake processes."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from flota.base.conditions import Conditions
from flota.reverse_proxy import admin, haproxy


async def test_a_hung_update_condition_is_cleared_once_the_new_haproxy_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (program := tmp_path / "haproxy").touch()
    monkeypatch.setattr(haproxy, "conditions", found := Conditions())
    monkeypatch.setattr(haproxy, "installed", lambda: str(program))
    monkeypatch.setattr(haproxy, "_answering", answering := AsyncMock(return_value=-1))
    monkeypatch.setattr(haproxy, "_UPDATE_INTERVAL", 0)
    monkeypatch.setattr(haproxy, "_LIMIT", 0)
    proxy = haproxy.Proxy(tmp_path, AsyncMock(return_value=Mock(pid=-1, poll=lambda: None)), Mock())
    monkeypatch.setattr(proxy, "_start", lambda wanted: proxy._run(str(program), []))
    proxy._current = wanted = Mock(checks_passwords=False)
    await proxy._start(wanted)

    program.write_text("updated")
    answering.return_value = 0
    await proxy.apply(wanted)
    assert found.listed()

    # The node was merely busy, and a change of routes starts the same program.
    answering.return_value = -1
    await proxy._start(wanted)
    await proxy.apply(wanted)
    assert not found.listed()


async def test_a_hung_haproxy_is_reported_with_a_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    streams = asyncio.StreamReader(), Mock()
    monkeypatch.setattr(asyncio, "open_unix_connection", AsyncMock(return_value=streams))
    monkeypatch.setattr(admin, "_LIMIT", 0)
    with pytest.raises(admin.HAProxyError, match="no answer in time"):
        await admin.ask(tmp_path / "admin", "show info")
    with pytest.raises(admin.HAProxyError, match="no answer in time"):
        await admin.AdminConnection(*streams).ask("show info")
