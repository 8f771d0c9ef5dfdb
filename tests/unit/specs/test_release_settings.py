"""Flags for release commands, canaries and autoscaling: their effect and validation."""

import pytest

from flota.cli.service.flags import changed_spec, spec_of_flags
from flota.specs.errors import SpecError
from flota.specs.rules.service import check_service
from flota.stacks.extension import extension_tree
from flota.terminal.failures import BadFlag

ALL = {
    "release_command": "sh -c 'migrate --all'", "release_timeout": "1m0s", "canary": "10%:2m0s,50%",
    "canary_min_requests": "0", "canary_too_few": "rollback", "canary_max_errors": "0.5%", "canary_max_latency": "1.5",
    "replicas_min": "2", "replicas_max": "20", "target_cpu": "70%", "target_requests": "0.5", "scale_down_after": "10s",
}  # fmt: skip
WEB = {"name": "web", "route": ["web.test"]}


def test_values_round_trip_and_an_empty_value_disables_the_feature():
    spec = spec_of_flags("app", (), WEB | ALL | {"reserve_cpu": "1"})
    check_service(spec)
    assert ALL.items() <= extension_tree(spec).items()
    off = changed_spec(spec, {"release_command": "", "canary": "", "replicas_max": "0"}, {})
    assert off == spec_of_flags("app", (), WEB | {"reserve_cpu": "1"})


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ({"canary": "100%:1m"}, "from 1% to 99%"),
        ({"canary": "10%:soon"}, "soon"),
        ({"canary": "50%:1m,10%:1m"}, "smaller share"),
        ({"canary": "10%:0s"}, "at least 1s"),
        ({"canary": "10%", "route": []}, "HTTP routes, and it has none"),
        ({"canary": "10%", "mode": "global"}, "only replicated"),
        ({"canary": "10%", "mount": ["source=db,target=/db"]}, "beside its only writer"),
        ({"canary": "10%", "publish": ["target=80,mode=host"]}, "host mode"),
        ({"canary_max_errors": "2%"}, "need its steps"),
        ({"release_command": "'open"}, "cannot be split"),
        ({"release_command": "x", "mode": "replicated-job", "route": []}, "a job has no updates"),
        ({"release_timeout": "1m"}, "needs a release command"),
        ({"target_cpu": "70%"}, "need a maximum"),
        ({"replicas_max": "5"}, "a target is needed"),
        ({"replicas_max": "5", "target_cpu": "0.7"}, "such as 70%"),
        ({"replicas_max": "5", "target_cpu": "70%"}, "a share needs a base"),
        ({"replicas_max": "5", "target_cpu": "100%", "limit_cpu": "1"}, "limit keeps them below"),
        ({"replicas_max": "5", "target_requests": "nan"}, "a number such as"),
        ({"replicas_max": "5", "target_requests": "9", "replicas_min": "6"}, "the minimum, 6,"),
        ({"replicas_max": "5", "target_requests": "9", "replicas_min": "0"}, "needs --sleep-after"),
        ({"replicas_max": "5", "target_requests": "9", "mount": ["source=db,target=/db"]}, "write to volume db"),
    ],
)
def test_invalid_values_and_combinations_are_refused(flags, words):
    with pytest.raises((BadFlag, SpecError), match=words):
        check_service(spec_of_flags("app", (), WEB | flags))
