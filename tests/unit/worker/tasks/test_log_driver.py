"""Log drivers and their options."""

from pathlib import Path

import pytest

from flota.v1.types_pb2 import Driver
from flota.worker.runtime.container import BadContainer, Log
from flota.worker.tasks import log_driver
from flota.worker.tasks.log_driver import log_of


@pytest.mark.parametrize(
    ("text", "size"),
    [("-1", 0), ("500", 500), ("10k", 10 << 10), ("10M", 10 << 20), ("1gb", 1 << 30), ("7b", 7)],
)
def test_max_size_is_parsed(text: str, size: int) -> None:
    assert log_of(Driver(name="json-file", options={"max-size": text})) == Log(size)


@pytest.mark.parametrize(
    ("name", "options", "log"),
    [
        ("json-file", {"max-size": "10m", "max-file": "3"}, Log(10 << 20, files=3)),
        ("json-file", {"max-size": "-1", "max-file": "3"}, Log(0)),
        ("json-file", {}, Log(50 << 20, files=2)),
        ("json-file", {"max-file": "3"}, Log(50 << 20, files=2)),
        ("json-file", {"max-size": "1m", "max-file": "2", "compress": "true"}, Log(1 << 20, files=2, compress=True)),
        ("gelf", {"gelf-address": "udp://h:1"}, Log(20 << 20, files=5)),
        ("loki", {"loki-url": "http://h/x", "max-size": "1m", "max-file": "2"}, Log(1 << 20, files=2)),
        ("syslog", {"cache-max-size": "1m"}, Log(1 << 20, files=5)),
        # As in Docker, `compress` is accepted with a single file, although there is nothing to compress.
        ("json-file", {"max-size": "1k", "compress": "true", "labels": "a,b", "mode": "non-blocking"}, Log(1024)),
        ("syslog", {"cache-max-file": "2"}, Log(20 << 20, files=2)),
        ("local", {"max-file": "3"}, Log(20 << 20, files=3)),
        ("local", {}, Log(20 << 20, files=5)),
        ("local", {"max-size": "1m"}, Log(1 << 20, files=5)),
        ("local", {"max-size": "1m", "max-file": "1"}, Log(1 << 20)),
    ],
)
def test_the_driver_and_its_options_set_the_size_and_number_of_log_files(
    name: str, options: dict[str, str], log: Log
) -> None:
    assert log_of(Driver(name=name, options=options)) == log


@pytest.mark.parametrize(
    ("driver", "why"),
    [
        (
            Driver(name="awslogs"),
            "unknown log driver 'awslogs': nodes have json-file, local",
        ),
        (Driver(options={"max-size": "much"}), "invalid max-size 'much'"),
        (Driver(options={"max-size": "k"}), "invalid max-size 'k'"),
        (Driver(options={"max-size": "1.5m"}), "invalid max-size"),
        (Driver(options={"max-file": "0"}), "invalid max-file '0' of the log: a number of at least 1"),
        (Driver(options={"max-file": "x", "max-size": "1m"}), "invalid max-file 'x' of the log"),
        (Driver(options={"compress": "much"}), "invalid compress 'much' of the log: true or false is needed"),
        (Driver(options={"max-file": "-2"}), "invalid max-file '-2'"),
        (
            Driver(name="json-file", options={"max-sise": "1m"}),
            "unknown option 'max-sise' of log driver json-file: one of .*, max-file, max-size",
        ),
        (Driver(name="local", options={"tag": "x"}), "unknown option 'tag' of log driver local: one of"),
    ],
)
def test_invalid_log_driver_settings_are_refused(driver: Driver, why: str) -> None:
    with pytest.raises(BadContainer, match=why):
        log_of(driver)


def test_the_none_driver_keeps_no_log_and_journald_needs_its_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert log_of(Driver(name="none", options={"max-size": "x"})) == Log(kept=False)
    monkeypatch.setattr(log_driver, "_JOURNAL", tmp_path / "socket")
    with pytest.raises(BadContainer, match="no journald listens on this node"):
        log_of(Driver(name="journald"))
    (tmp_path / "socket").touch()
    assert log_of(Driver(name="journald", options={"max-size": "1k"})) == Log(1024, journal=True)
