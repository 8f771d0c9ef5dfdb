"""An unset variable counts only if it reaches what a deploy applies or selects."""

import pytest

from flota.stacks.translation.stack import translate
from tests.unit.stacks.helpers import project, write


def web(keys):
    return f"services: {{web: {{image: x, {keys}}}}}\n"


MOUNTS = "services:\n  web:\n    image: x\n    volumes:\n      - /a${U}:/a\n      - /b:/b\n"
# Files in which U does not count, and similar ones in which it does.
PAIRS = {
    "profile": (
        ["services: {a: {image: x}, b: {image: x, user: $U, profiles: [p]}}"],
        ["services: {a: {image: x}, b: {image: x, profiles: [p$U]}}"],
    ),
    "scalar": ([web("user: $U"), web("user: a")], [web("user: a"), web("user: $U")]),
    "dropped": ([web("platform: $U"), web("platform: linux")], [web("platform: $U")]),
    "variable": (
        [web("environment: [A=$U]"), web("environment: {A: b}")],
        [web("environment: [A=$U]"), web("environment: {B: b}")],
    ),
    "command": ([web("command: [a, $U]"), web("command: b")], [web("dns_opt: [a$U]"), web("dns_opt: [b]")]),
    "reset": ([web("labels: {a: $U}"), web("labels: !reset {}")], [web("labels: {a: $U}"), web("labels: {}")]),
    "mount": ([MOUNTS, web("volumes: ['/c:/a']")], [MOUNTS, web("volumes: ['/c:/b']")]),
    "extends": (
        ["services: {a: {image: x, user: $U, profiles: [p]}, b: {extends: a, user: b, profiles: !reset []}}"],
        ["services: {a: {image: x, user: $U, profiles: [p]}, b: {extends: a, profiles: !reset []}}"],
    ),
    "extension": ([web("x-own: {a: $U}")], [web("labels: {x-own: $U}")]),
    "own extension": ([web("deploy: {x-own: $U}")], [web("x-flota: {quorum: a$U}")]),
    "network": ([web("") + "networks: {a: {name: a$U}}"], [web("networks: [a]") + "networks: {a: {name: a$U}}"]),
    "build": ([web("build: {args: [A=$U]}")], ["services: {web: {build: {args: [A=$U]}}}"]),
}


def counts(*texts, building=False, **options):
    return "variable U" in translate(project(*texts, **options), "s", preview=True, building=building).unapplied


@pytest.mark.parametrize(("unreached", "reached"), PAIRS.values(), ids=PAIRS)
def test_a_use_counts_only_if_it_stays(unreached, reached):
    assert (counts(*unreached), counts(*reached)) == (False, True)


def test_a_use_counts_once_its_profile_or_build_is_chosen():
    assert counts(*PAIRS["profile"][0], profiles=["p"])
    assert counts(*PAIRS["build"][0], building=True)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("", False),
        ("user: $B", True),
        ("user: '${A:-a}'", True),
        ("environment: [B]", True),
        ("env_file: .env", True),
        ("env_file: .env, environment: {A: a, B: b}", False),
    ],
)
def test_a_use_in_an_env_file_counts_with_its_value(tmp_path, keys, expected):
    write(tmp_path, __env="A=${U}\nB=b${A}\n")
    assert counts(web(keys), folder=str(tmp_path)) == expected
