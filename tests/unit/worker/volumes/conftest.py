"""Fixtures for tests with real directories."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from flota.worker.volumes.transfer import helper, receiver, sessions, system, tree


@pytest.fixture
def synced(monkeypatch):
    """The names that were synced; "*" is the file system. Real syncs would wait for all other writers to this disk."""
    names = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: names.append(Path(tree.path_of(descriptor)).readlink().name))
    monkeypatch.setattr(system, "sync_file_system", lambda descriptor: names.append("*"))
    return names


@pytest.fixture
def no_open_files(tmp_path):
    """Fail if the test leaves a file of its directory open."""
    yield
    links = []
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            links.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    assert not [link for link in links if link.startswith(f"{tmp_path}/")]


@pytest.fixture
def replay_in_process(monkeypatch):
    async def replay(directory):
        receiver.main(lambda: {"directory": directory, "sender_id": ""})

    monkeypatch.setattr(helper, "say", lambda **fields: None)
    monkeypatch.setattr(sessions, "replay", replay)
