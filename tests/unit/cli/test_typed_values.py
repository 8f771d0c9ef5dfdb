"""The managers' errors quote durations, sizes and CPU counts as the user typed them."""

import shlex

import pytest

from flota.specs.messages.diagnostics import Diagnostic
from flota.terminal.typed_values import as_typed
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

CREATE = "service create --detach --no-resolve-image --name web"


@pytest.mark.parametrize(
    ("line", "typed"),
    [
        ("problem ack --for 3000d --reason later no-notifier", "3000d"),
        ("problem ack --for=500ms --reason later no-notifier", "500ms"),
        ("user invite ann --role viewer --expires 1000h", "1000h"),
        ("user create ann --role viewer --ci --expires 10m", "10m"),
        ("node reboot --timeout 48h m1", "48h"),
        ("stack follow shop --git https://git.example.com/shop.git --every 0.5s", "0.5s"),
        ("swarm update --cert-expiry 0.5h", "0.5h"),
        ("swarm update --dispatcher-heartbeat 2h", "2h"),
        ("swarm update --volume-move-bwlimit 1k", "1k"),
        (f"{CREATE} --limit-memory 1m busybox", "1m"),
        (f"{CREATE} --limit-cpu 0.00001 busybox", "0.00001"),
        (f"{CREATE} --health-cmd true --health-interval 1us busybox", "1us"),
        (f"{CREATE} --route web.example.com,timeout=48h busybox", "48h"),
    ],
)
def test_a_refused_value_is_quoted_as_typed(swarm: Daemon, flota: Flota, line: str, typed: str) -> None:
    done = flota(*shlex.split(line))
    assert done.status == 1
    assert done.err.startswith("flota: Error response from daemon: invalid ")
    assert f" '{typed}': " in done.err


@pytest.mark.parametrize(
    ("error", "line"),
    [
        ("Error response from daemon: invalid pause '60s': too long", "--delay 2m"),
        ("Error response from daemon: invalid pause '60s': too long", "--delay 1m --pause 60000ms"),
        ("Error response from daemon: invalid process limit 1024: too few", "--limit-pids 1024"),
        ("Error response from daemon: invalid process limit 1024: too few", "--limit-pids 1024 --shm-size 1k"),
        ("compose.yml:3: invalid pause '60s': too long", "--timeout 1m"),
    ],
    ids=["not typed", "two spellings", "typed as shown", "typed as shown and as a size", "from a file"],
)
def test_other_values_are_left_unchanged(error: str, line: str) -> None:
    record = Diagnostic(error, names={"value": "1024" if "1024" in error else "'60s'"})
    assert as_typed(record, line.split()) == record
