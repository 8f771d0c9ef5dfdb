"""A schedule under x-flota and as flags: the same spec, and the same refusals."""

import pytest

from flota.cli.service.flags import changed_spec, spec_of_flags
from flota.specs.errors import SpecError
from flota.specs.rules.service import check_service
from flota.stacks.errors import ComposeError
from flota.stacks.extension import extension_tree
from flota.stacks.plan import differences
from tests.unit.stacks.helpers import stack

KEYS = {
    "schedule": "0 3 * * *",
    "time_zone": "Europe/Madrid",
    "overlap": "queue",
    "time_limit": "10m0s",
    "catch_up": "2h0m0s",
}


def from_file(keys, mode="replicated-job", more=""):
    said = "".join(f'      {key}: "{value}"\n' for key, value in keys.items())
    text = f"services:\n  job:\n    image: app\n    deploy: {{mode: {mode}}}\n    x-flota:\n{said}{more}"
    return stack(text).services[0]


def from_flags(keys, mode="replicated-job"):
    return spec_of_flags("app", (), {"name": "job", "mode": mode} | keys)


def test_keys_and_flags_make_the_same_schedule_and_the_plan_shows_it():
    spec = from_file(KEYS)
    assert spec.schedule == from_flags(KEYS).schedule
    assert (spec.schedule.time_limit.seconds, spec.schedule.catch_up.seconds) == (600, 7200)
    assert extension_tree(spec) == KEYS
    changed = changed_spec(spec, {"schedule": "@daily", "time_limit": "0"}, {})
    assert {one.key for one in differences(spec, changed, {})} == {"x-flota.schedule", "x-flota.time_limit"}
    assert not changed_spec(spec, {"schedule": ""}, {}).HasField("schedule")


@pytest.mark.parametrize(
    ("keys", "mode", "key", "words"),
    [
        ({"schedule": "0 25 * * *"}, "global-job", "x-flota.schedule", "the hour is '25'"),
        ({"schedule": "@daily"}, "replicated", "x-flota.schedule", "needs the mode replicated-job or global-job"),
        ({"schedule": "@daily", "time_zone": "Madrid"}, "global-job", "x-flota.time_zone", "'Madrid'"),
        ({"schedule": "@daily", "catch_up": "0s"}, "global-job", "x-flota.catch_up", "at least 1s"),
        ({"time_zone": "UTC"}, "global-job", "x-flota", "needs a schedule"),
    ],
)
def test_invalid_schedules_are_refused_in_flags_and_files(keys, mode, key, words):
    with pytest.raises(SpecError, match=words):
        check_service(from_flags(keys, mode))
    with pytest.raises(ComposeError, match=f"{key}.*{words}"):
        from_file(keys, mode)


def test_a_deploy_cannot_wait_for_a_scheduled_run():
    web = "  web:\n    image: app\n    depends_on: {job: {condition: service_completed_successfully}}\n"
    with pytest.raises(ComposeError, match="a deploy does not start a scheduled job"):
        from_file(KEYS, more=web)
