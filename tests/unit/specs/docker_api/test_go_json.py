"""Docker's JSON is read as Go reads it."""

import json

import pytest

from flota.docker_api.translation.fields import Fields
from flota.specs.docker_api.go_json import IMAGE_CONFIG, read_json


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"user": "1", "HEALTHCHECK": {"test": ["NONE"]}}, {"User": "1", "Healthcheck": {"Test": ["NONE"]}}),
        ({"User": "root", "user": "1"}, {"User": "1"}),
        ({"User": "1", "user": None, "Env": None}, {"User": "1"}),
        ({"labels": {"user": "a", "User": "b", "c": None}}, {"Labels": {"user": "a", "User": "b", "c": ""}}),
        ({"Unknown": {"user": 1}, "env": 5}, {"Unknown": {"user": 1}, "Env": 5}),
    ],
)
def test_fields_match_in_any_case_and_keys_of_maps_keep_theirs(given: object, expected: object) -> None:
    assert read_json(json.dumps({"Config": given}), IMAGE_CONFIG) == {"config": expected}


def test_requests_follow_the_same_rules() -> None:
    given = Fields(
        {"User": "root", "user": "1", "Dir": None, "dir": "/", "labels": {"a": None}, "Map": {"a": "1", "A": "2"}}
    )
    assert (given.text("User"), given.text("Dir"), given.labels("Labels")) == ("1", "/", {"a": ""})
    assert [given.mapping("map").text(key) for key in "aA"] == ["1", "2"]


def test_deep_nesting_is_a_value_error() -> None:
    with pytest.raises(ValueError, match="nested too deeply"):
        read_json("[" * 100_000)
