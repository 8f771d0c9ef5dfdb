"""Backup plans in flags, Compose files and Docker's API."""

import pytest

from flota.specs.docker_api.docker_json import to_json
from flota.specs.errors import BadValue
from flota.specs.volumes.backup_syntax import parse_backup
from flota.stacks.extension import extension_tree
from tests.unit.stacks.helpers import refusal, spec

TOP = "volumes: {a: {}, b: {}}"


def test_a_flag_and_a_compose_file_give_the_same_plan() -> None:
    keys = {"path": "/b", "to": "nas", "schedule": "0 3,15 * * *", "keep_daily": 7, "pause": "2s", "before": "a=b c"}
    made = spec(f"volumes: ['a:/a', 'b:/b'], x-flota: {{backups: [{keys}]}}", TOP)
    flag = parse_backup('to=nas,path=/b,"schedule=0 3,15 * * *",keep-daily=7,pause=2s,before=a=b c')
    assert list(made.backups) == [flag]
    assert extension_tree(made)["backups"] == [keys]
    assert to_json(made)["Backups"][0]["KeepDaily"] == 7


@pytest.mark.parametrize(
    ("plans", "why"),
    [
        ("{to: nas}", "named volumes are mounted at /a, /b"),
        ("{to: nas, path: /c}", "'/c'"),
        ("{to: nas, path: /a, schedule: often}", "five fields"),
        ("{to: nas, path: /a, schedule: '@daily', time_zone: Europe/Madird}", "Europe/Madrid"),
        ("{to: nas, path: /a, keep_last: 3}", "it applies to a schedule"),
        ("{to: nas, path: /a, live: true, pause: 1s}", "pauses nothing"),
        ("{to: nas, path: /a, keep_dayly: 3}", "keep_daily"),
        ("{to: nas, path: /a}, {to: nas, path: /a/}", "backed up there already"),
    ],
)
def test_an_invalid_plan_is_refused_with_its_key_path(plans: str, why: str) -> None:
    said = refusal(f"services: {{db: {{image: x, volumes: ['a:/a', 'b:/b'], x-flota: {{backups: [{plans}]}}}}}}\n{TOP}")
    assert why in said
    assert "x-flota.backups" in said


@pytest.mark.parametrize("text", ["to=nas,keep-last=-1", "to=nas,keep=3", "nas", "to=nas,pause=soon"])
def test_a_bad_flag_is_refused(text: str) -> None:
    with pytest.raises(BadValue):
        parse_backup(text)
