"""Passwords in the options of volumes and log drivers: what is hidden, and what returns."""

import pytest

from flota.specs.access import passwords
from flota.specs.access.passwords import hidden
from flota.stacks.source import with_passwords_hidden
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec


@pytest.mark.parametrize(
    ("option", "value", "shown"),
    [
        ("o", "addr=nas,username=ann,password=a=b c,vers=3", "addr=nas,username=ann,password=(hidden),vers=3"),
        ("o", "pass=a,,b,password2=c", "pass=(hidden),password2=(hidden)"),
        ("o", "user=ann%a,ro", "user=ann%(hidden),ro"),
        ("o", "name=admin,secret=AQ==", "name=admin,secret=(hidden)"),
        ("o", "addr=nas,password=,secretfile=/key,credentials=/login,bypass=1", None),
        ("device", "//ann:a@nas/share", "//ann:(hidden)@nas/share"),
        ("device", ":/export/a@b", None),
        ("device", "/srv/password=a", None),
        ("loki-url", "https://7:a/b@c@logs:3100/push", "https://7:(hidden)@logs:3100/push"),
        ("loki-url", "https://token@logs/push?key=a", "https://(hidden)@logs/push?(hidden)"),
        ("loki-url", "https://logs:3100/push?user=a@b.test&key=c", "https://logs:3100/push?(hidden)"),
        ("loki-url", "https://ann:a?b@logs/push?key=c", "https://ann:(hidden)@logs/push?(hidden)"),
        ("loki-url", "https://token:@logs/push", "https://(hidden)@logs/push"),
        ("loki-url", "https://logs:3100/push", None),
        ("tag", "https://ann:a@logs", None),
    ],
)
def test_only_passwords_are_hidden(option, value, shown):
    assert hidden(option, value) == (shown or value)
    assert hidden(option, shown or value) == (shown or value)


def task(url, **more):
    return TaskSpec(log_driver={"name": "loki", "options": {"loki-url": url, **more}})


@pytest.mark.parametrize(
    ("written", "stored", "unknown"),
    [
        ("http://ann:(hidden)@logs/", "http://ann:old@logs/", []),
        ("http://ann:new@logs/", "http://ann:new@logs/", []),
        ("http://logs/(hidden)", "http://logs/(hidden)", []),
        ("http://ann:(hidden)@other/", "http://ann:(hidden)@other/", ["option loki-url of the log driver"]),
    ],
)
def test_a_password_returns_only_to_the_value_that_had_it(written, stored, unknown):
    spec = task(written, tag="new")
    assert passwords.restore(spec, task("http://ann:old@logs/")) == unknown
    assert spec == task(stored, tag="new")


SOURCE = """x-share: &share {type: cifs, o: &o 'user=ann,password=it''s$$x'}  # The share.
services:
  web:
    environment: ["OPTIONS=password=public"]
    logging: {options: {loki-url: "http://own:login@logs/"}}
volumes:
  used: {driver_opts: {<<: *share}}
  unused: {driver_opts: {o: password=unused}}
  variable: {driver_opts: {o: "password=${PASSWORD}"}}
"""


def test_a_source_loses_only_the_passwords_that_no_spec_shows():
    shown = [ServiceSpec(task=task("http://own:login@logs/"))]
    confidential = [{"o": "user=ann,password=it's$x"}]
    wanted = SOURCE.replace("'user=ann,password=it''s$$x'", '"user=ann,password=(hidden)"')
    assert with_passwords_hidden(SOURCE, shown, confidential) == wanted.replace(
        "password=unused", '"password=(hidden)"'
    )
    assert with_passwords_hidden(f"{SOURCE}# It is it's$x.\n", shown, confidential) == ""
