from datetime import datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flota.specs.errors import SpecError
from flota.specs.services.cron import Cron, check_cron, parse_cron


def at(text):
    return int(datetime.fromisoformat(text).timestamp())


def scheduled_times(cron, start, count):
    found = [at(start)]
    for _ in range(count):
        found.append(cron.next_after(found[-1]))
    return found[1:]


@pytest.mark.parametrize("expression", ["30 2 * * *", "0 30 2 * * *"])
def test_a_time_skipped_by_dst_runs_after_the_jump_and_a_repeated_time_runs_once(expression):
    cron = parse_cron(expression, "Europe/Madrid")
    assert scheduled_times(cron, "2027-03-28T00:00+01:00", 2) == [
        at("2027-03-28T03:00+02:00"),
        at("2027-03-29T02:30+02:00"),
    ]
    assert scheduled_times(cron, "2027-10-31T00:00+02:00", 2) == [
        at("2027-10-31T02:30+02:00"),
        at("2027-11-01T02:30+01:00"),
    ]


def test_inside_the_repeated_hour_the_next_scheduled_time_is_not_in_the_past():
    cron = parse_cron("30 2 * * *", "Europe/Madrid")
    assert cron.next_after(at("2027-10-31T02:10+01:00")) == at("2027-11-01T02:30+01:00")


@pytest.mark.parametrize("start", ["2027-03-28T00:00+01:00", "2027-10-31T00:00+02:00"])
def test_steps_follow_real_time(start):
    found = scheduled_times(parse_cron("*/5 * * * *", "Europe/Madrid"), start, 72)
    assert found == [at(start) + 300 * n for n in range(1, 73)]


@pytest.mark.parametrize(
    ("expression", "first"),
    [
        ("*/20 * * * * *", "2027-01-01T10:00:20Z"),
        ("CRON_TZ=Asia/Tokyo 0 3 * * *", "2027-01-02T03:00+09:00"),
        ("TZ=Asia/Tokyo @daily", "2027-01-02T00:00+09:00"),
        ("0 0 12 ? * MON", "2027-01-04T12:00Z"),
        ("@every 1h30m", "2027-01-01T10:30Z"),
        ("0 0 29 2 *", "2028-02-29T00:00Z"),
    ],
)
def test_seconds_time_zones_and_macros_are_supported(expression, first):
    assert parse_cron(expression).next_after(at("2027-01-01T10:00:00Z") + 0.5) == at(first)


@pytest.mark.parametrize(
    ("expression", "zone", "path", "words"),
    [
        ("0 25 * * *", "", "cron", "invalid schedule '0 25 * * *': the hour is '25'; allowed: 0-23"),
        ("0 0 30 2 *", "", "cron", "the day of month is '30'"),
        ("0 0 */31 2 MON#2", "", "cron", "no date matches it"),
        ("", "", "cron", "five fields"),
        ("@reboot", "", "cron", "five fields"),
        ("@every 10ms", "", "cron", "whole seconds"),
        ("@every often", "", "cron", "after @every"),
        ("1," * 200, "", "cron", "at most 256 characters"),
        ("CRON_TZ=Asia/Tokyo @daily", "Europe/Madrid", "cron", "another time zone"),
        ("CRON_TZ=Mars @daily", "", "cron", "'Mars': a name of the IANA"),
        ("@daily", "Europe/Madird", "time_zone", "did you mean 'Europe/Madrid'?"),
        ("@daily", "localtime", "time_zone", "invalid time zone 'localtime'"),
    ],
)
def test_refusals_name_field_and_value(expression, zone, path, words):
    with pytest.raises(SpecError) as refused:
        check_cron(expression, zone)
    assert refused.value.path == (path,)
    assert words in str(refused.value)


@settings(max_examples=60, deadline=None)
@given(
    st.sampled_from(["30 2 * * *", "*/15 * * * *", "0,30 0-3 * * *", "10,40 0 * * * *", "*/30 0 * * *", "@every 7m"]),
    st.sampled_from(
        [
            ("Europe/Madrid", "2027-03-28T01:00Z"),
            ("Europe/Madrid", "2027-10-31T01:00Z"),
            ("America/Santiago", "2027-09-05T04:00Z"),
            ("America/Santiago", "2027-04-04T03:00Z"),
            ("Australia/Lord_Howe", "2027-04-03T15:00Z"),
        ]
    ),
    st.integers(-90_000, 7200),
    st.integers(0, 100_000),
)
def test_searching_back_finds_the_scheduled_time_that_stepping_finds(expression, change, offset, span):
    cron, after = parse_cron(expression, change[0]), at(change[1]) + offset
    newest, step = None, cron.next_after(after)
    while step <= after + span:
        assert step > (newest or after)
        newest, step = step, cron.next_after(step)
    assert cron.newest_between(after, after + span) == newest


def test_searching_back_over_years_does_not_iterate_over_every_missed_run(monkeypatch):
    calls, next_after = [], Cron.next_after
    monkeypatch.setattr(Cron, "next_after", lambda self, time: calls.append(time) or next_after(self, time))
    now = at("2030-01-01T00:00:30Z")
    assert parse_cron("* * * * *").newest_between(at("2020-01-01T00:00Z"), now) == now - 30
    assert len(calls) < 40
