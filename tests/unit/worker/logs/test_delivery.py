"""A line is delivered, waiting, or counted as dropped. A problem about shipping ends with its cause."""

import asyncio
import math
from contextlib import closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from prometheus_client import REGISTRY

from flota.base.conditions import Conditions
from flota.base.traffic import bulk_traffic
from flota.v1.logs_pb2 import LogCollector
from flota.worker.logs import chain
from flota.worker.logs.shipping import problems, shipper
from flota.worker.logs.shipping.reading import Spool
from flota.worker.runtime.container import Log
from flota.worker.runtime.create import rotation_of
from tests.unit.worker.logs import collectors
from tests.unit.worker.logs.conmon import BEGIN, Conmon
from tests.unit.worker.logs.shipping_node import order, until

TEXTS = [f"line {number:03}" for number in range(100)]


@pytest.fixture
def loki():
    with closing(collectors.Loki()) as collector:
        collector.open()
        yield collector


@pytest.fixture(autouse=True)
def seen(monkeypatch):
    """The test's conditions, which are listed without delay, and its numbers of sent and dropped lines."""
    clock = SimpleNamespace(now=0)
    conditions = Conditions(lambda: clock.now)
    monkeypatch.setattr(conditions, "report", partial(conditions.report, after=0))
    monkeypatch.setattr(problems, "conditions", conditions)

    def total(kind):
        name = f"flota_worker_log_lines_{kind}_total"
        return sum(REGISTRY.get_sample_value(name, {"driver": driver}) for driver in ("loki", "syslog"))

    sent, dropped = total("sent"), total("dropped")
    return SimpleNamespace(
        clock=clock, problems=conditions.listed, counts=lambda: (total("sent") - sent, total("dropped") - dropped)
    )


def to(collector, path="/loki/api/v1/push", **options):
    return order("loki", **{"loki-url": f"http://127.0.0.1:{collector.port}{path}"}, **options)


def to_closed_port():
    return order("syslog", **{"syslog-address": f"tcp://127.0.0.1:{collectors.SyslogStream().port}"})


def texts(loki):
    return [text for _, _, text in loki.got]


async def eventually(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def removed(node, name, config, lines=TEXTS):
    """Remove a container whose log nobody has read, as after a reboot."""
    await node.shipper.begin(name, config)
    with closing(Conmon(node.log(name))) as conmon:
        conmon.write(*lines)
    await node.shipper.detach(name, node.log(name))


async def test_equal_lines_of_one_write_get_their_own_timestamps(node, loki):
    conmon = await node.container("one", to(loki))
    conmon.raw(b"2026-01-01T00:00:09.000000000+00:00 stdout F same\n" * 2)
    await until(loki, 2)
    await node.again()
    conmon.raw(b"2026-01-01T00:00:09.000000000+00:00 stdout F same\n")
    conmon.write("the clock was set back")
    assert [time - BEGIN for _, time, _ in await until(loki, 4)] == [9_000_000_000, 9_000_000_001, 9_000_000_002, 0]


@pytest.mark.parametrize("driver", ["loki", "syslog"])
async def test_all_batches_of_a_connection_yield_with_the_same_pacer(node, monkeypatch, driver):
    blocks = []
    monkeypatch.setattr(bulk_traffic, "_pace", lambda tcp, pacer, _: blocks.append((tcp.getsockname(), pacer)))
    with closing(collectors.Loki() if driver == "loki" else collectors.SyslogStream()) as collector:
        collector.open()
        syslog = order("syslog", **{"syslog-address": f"tcp://127.0.0.1:{collector.port}"})
        await removed(node, "one", to(collector) if driver == "loki" else syslog)
        await node.until_nothing_waits()
        assert len(await until(collector, len(TEXTS))) == len(TEXTS)
        await removed(node, "two", to(collector) if driver == "loki" else syslog)
        await node.until_nothing_waits()
    assert len(blocks) > 1
    assert len(set(blocks)) == len(dict(blocks))


async def test_the_older_endpoint_gets_the_older_format(node, loki):
    await removed(node, "one", to(loki, "/api/prom/push"), ["a"])
    ((labels, *entry),) = await until(loki, 1)
    assert labels.startswith('{container_name="shop_web.2.t1", ')
    assert entry == ["2026-01-01T00:00:00Z", "a"]


@pytest.mark.parametrize("answer", [(413, ""), (500, "grpc: received message larger than max (5 vs. 4)")])
async def test_a_request_that_is_too_large_is_split(node, loki, seen, answer):
    loki.answer = lambda lines: answer if len(lines) > 2 else (204, "")
    await removed(node, "one", to(loki))
    await node.until_nothing_waits()
    assert (texts(loki), seen.counts(), seen.problems()) == (TEXTS, (100, 0), [])


@pytest.mark.parametrize(("lines", "expected"), [(TEXTS, [400] * 2), (TEXTS * 50, [5000] * 8)])
async def test_the_batch_size_limits_each_request_unless_many_lines_wait(node, loki, lines, expected):
    sizes = []
    loki.answer = lambda lines: sizes.append(len("".join(lines))) or (204, "")
    await removed(node, "one", to(loki, **{"loki-batch-size": "400"}), lines)
    await node.until_nothing_waits()
    assert sizes == expected


# The timeout can only be raised, and values that earlier releases accepted keep working.
@pytest.mark.parametrize(("value", "seconds"), [("1m", 60), ("1s", 10), ("soon", 10)])
def test_lokis_timeout(value, seconds):
    config = order("loki", **{"loki-timeout": value, "loki-batch-size": value})
    assert (config.loki_timeout, config.max_request_bytes) == (seconds, math.inf)


@pytest.mark.parametrize("status", [400, 413, 422])
async def test_only_a_refused_line_is_dropped_and_is_a_problem_for_a_minute(node, loki, seen, status):
    loki.answer = lambda lines: (status, 'stream {KEY="secret"} is bad') if TEXTS[7] in lines else (204, "")
    await removed(node, "one", to(loki))
    await node.until_nothing_waits()
    assert (texts(loki), seen.counts()) == (TEXTS[:7] + TEXTS[8:], (99, 1))
    assert [(one.code, one.subject, one.cause) for one in seen.problems()] == [
        ("logs-dropped", "shop_web", f"Loki answers {status}: stream {{…}} is bad")
    ]
    seen.clock.now += 60
    assert seen.problems() == []


async def test_a_wholly_refused_log_costs_few_requests_and_no_line_of_another_log(node, loki, seen):
    requests = []
    loki.answer = lambda lines: requests.append(lines) or (400 if "bad" in lines else 204, "")
    await asyncio.to_thread(loki.close)
    await removed(node, "first", to(loki), ["first"])
    await eventually(seen.problems)
    await removed(node, "bad", to(loki), ["bad"] * 1000)
    await removed(node, "good", to(loki))
    loki.open()
    await node.until_nothing_waits()
    assert (texts(loki), seen.counts()) == (["first", *TEXTS], (101, 1000))
    assert len(requests) < 100


# An answer that is not about the lines drops none of them.
@pytest.mark.parametrize(
    "answer", [(401, ""), (405, ""), (408, ""), (429, ""), (400, "Client sent an HTTP request to an HTTPS server.")]
)
async def test_lines_wait_while_the_collector_fails(node, loki, seen, answer):
    loki.answer = lambda _: answer
    await removed(node, "one", to(loki))
    await eventually(seen.problems)
    assert seen.counts() == (0, 0)
    del loki.answer
    await node.until_nothing_waits()
    assert (texts(loki), seen.counts(), seen.problems()) == (TEXTS, (100, 0), [])


async def test_a_message_that_fits_no_datagram_is_counted(node, seen):
    with closing(collectors.SyslogDatagrams()) as collector:
        collector.open()
        config = order("syslog", **{"syslog-address": f"udp://127.0.0.1:{collector.port}"})
        await removed(node, "one", replace(config, tag="t" * 60_000), ["a", "x" * 10_000, "b"])
        await node.until_nothing_waits()
    assert ([message[4] for message in collector.got], seen.counts()) == (["a", "b"], (2, 1))


async def test_lines_that_exceed_the_buffer_are_counted(node, seen, monkeypatch):
    monkeypatch.setattr(shipper, "MAX_LEFT", 10)
    await removed(node, "one", to_closed_port())
    assert (seen.counts(), [one.code for one in seen.problems()]) == ((0, 100), ["logs-dropped"])


# With one rotated file kept, a reader loses none as long as it has the oldest deleted file open.
@pytest.mark.parametrize(
    ("is_open", "rotations", "lost"), [(False, 1, False), (False, 2, True), (True, 2, False), (True, 3, True)]
)
def test_files_that_rotation_deletes_unsent_are_a_gap(tmp_path, is_open, rotations, lost):
    with closing(Conmon(tmp_path / "log")) as conmon, closing(Spool(conmon.path, tmp_path)) as spool:
        conmon.write("first")
        lines = spool.lines(ended=False) if is_open else []
        chain.arrange(conmon.path, 1)
        for _ in range(rotations):
            conmon.rotate()
            conmon.write("next")
            chain.arrange(conmon.path, 1)
        while (more := spool.lines(ended=False)) is not None:
            lines += more
        assert spool.lost == (len(lines) < conmon.lines) == lost


@pytest.mark.parametrize(("rotations", "lost"), [(1, False), (2, True)])
def test_a_gap_is_noticed_with_a_single_file(tmp_path, rotations, lost):
    assert rotation_of(SimpleNamespace(log=Log(1000), order=None)) is None
    rule = rotation_of(SimpleNamespace(log=Log(1000), order=order("fluentd")))
    with closing(Conmon(tmp_path / "log")) as conmon, closing(Spool(conmon.path, tmp_path)) as spool:
        conmon.write("first")
        lines = spool.lines(ended=False)
        chain.arrange(conmon.path, rule.files - 1)
        for _ in range(rotations):
            conmon.rotate()
            conmon.write("next")
            chain.arrange(conmon.path, rule.files - 1)
        while (more := spool.lines(ended=False)) is not None:
            lines += more
        assert spool.lost == (len(lines) < conmon.lines) == lost
        assert not chain.full(conmon.path)


async def test_a_damaged_log_file_is_a_problem(node, seen):
    node.log("one").parent.mkdir(parents=True)
    node.log("one").with_name("log.1.gz").write_bytes(b"damaged")
    await removed(node, "one", to_closed_port())
    await eventually(seen.problems)
    assert [(one.code, one.subject) for one in seen.problems()] == [("node-component-failing", "log shipping")]


async def test_the_log_of_a_container_from_before_a_reboot_is_sent(node, loki):
    await node.shipper.begin("one", to(loki))
    with closing(Conmon(node.log("one"))) as conmon:
        conmon.write("last words")
    await node.again()
    node.shipper.ship_remaining()
    await until(loki, 1)


async def test_a_backlog_follows_its_service_and_a_running_task_keeps_its_collector(node, loki, seen):
    with closing(collectors.SyslogStream()) as former:
        config = order("syslog", **{"syslog-address": f"tcp://127.0.0.1:{former.port}"})
        await removed(node, "ended", config)
        conmon = await node.container("running", config)
        conmon.write("stays")
        await eventually(seen.problems)
        assert await node.shipper.blocked_services() == {"shop_web"}
        await node.shipper.redirect(
            {"shop_web": LogCollector(driver="loki", options=to(loki).options, owner="shop_web")}
        )
        await node.until_nothing_waits()
        assert (texts(loki), loki.got[0][0]["swarm_service"]) == (TEXTS, "shop_web")
        former.open()
        await eventually(lambda: not seen.problems())
        assert [message[4] for message in await until(former, 1)] == ["stays"]


# The service is removed, or another stack has taken its name.
@pytest.mark.parametrize("current", [LogCollector(), LogCollector(driver="gelf", owner="other")])
async def test_an_orphaned_backlog_is_no_problem_and_still_waits(node, loki, seen, current):
    loki.answer = lambda _: (503, "")
    await removed(node, "one", to(loki))
    await eventually(seen.problems)
    await node.shipper.redirect({"shop_web": LogCollector(driver="loki", options=to(loki).options, owner="shop_web")})
    assert seen.problems()
    await node.shipper.redirect({"shop_web": current})
    assert not seen.problems()
    del loki.answer
    await until(loki, 100)


def test_the_problem_of_two_collectors_ends_with_the_second_outage(seen):
    outages = problems.Outages()
    configs = [order("gelf", **{"gelf-address": f"tcp://{host}:12201"}) for host in ("one", "two")]
    for config in configs:
        outages.report(config, "refused")
    for config in configs:
        assert seen.problems()
        outages.clear(config)
    assert not seen.problems()
