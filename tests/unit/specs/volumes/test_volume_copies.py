"""Settings for volume copies and leases in flags, Compose files and Docker's API."""

import pytest

from flota.specs.docker_api.docker_json import to_json
from flota.specs.errors import BadValue, SpecError
from flota.specs.rules.cluster import check_cluster_spec
from flota.specs.rules.service import check_service
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.copies import every, lease_of, pause
from flota.stacks.compose.writing import to_yaml
from flota.stacks.errors import ComposeError
from flota.v1.specs_pb2 import ClusterSpec, ServiceSpec
from flota.v1.types_pb2 import OnLoss
from tests.unit.stacks.exports import exported
from tests.unit.stacks.helpers import stack


def test_copy_settings_have_defaults_and_appear_in_the_api() -> None:
    mount = parse_mount("source=db,target=/data,copies=2,on-loss=copy")
    assert (every(mount), pause(mount), lease_of([mount])) == (30, 1, 20)
    assert lease_of([parse_mount("source=db,target=/data,copies=2")]) == 0
    options = to_json(parse_mount("source=db,target=/data,copies=3,every=5s,pause=2s,lease=9s"))["VolumeOptions"]
    assert options == {"Copies": 3, "CopyEvery": 5 * 10**9, "CopyPause": 2 * 10**9, "Lease": 9 * 10**9}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("source=db,copies=0", "from 1 to 5"),
        ("source=db,copies=6", "from 1 to 5"),
        ("source=db,copies=2,every=0s", "from 1s to 24h"),
        ("source=db,lease=1s", "from 5s to 1h"),
        ("source=db,every=5s", "need copies=2"),
        ("source=db,on-loss=copy", "needs copies=2"),
        ("source=db,copies=2,on-loss=empty", "contradicts"),
        ("source=db,copies=2,readonly", "needs a writable volume"),
        ("source=db-{{.Task.ID}},copies=2", "needs a writable volume"),
        ("type=bind,source=/srv,lease=20s", "needs a writable volume"),
        ("source=db,copies=2,volume-opt=type=nfs,volume-opt=device=:/x", "on shared storage use lease"),
    ],
)
def test_invalid_copy_and_lease_options_are_refused(text: str, said: str) -> None:
    with pytest.raises(BadValue, match=said):
        parse_mount(f"target=/data,{text}")


@pytest.mark.parametrize(
    ("replicas", "mounts", "said"),
    [
        (2, ["source=db,copies=2"], "need one writer"),
        (1, ["source=db,copies=2", "source=wal,copies=3"], "copied together"),
        (1, ["source=db,copies=2,on-loss=copy", "source=wal"], "would keep the task from the copy"),
        (1, ["source=db,copies=2,on-loss=copy", "source=cache,on-loss=empty"], ""),
        (3, ["source=db-{{.Task.Slot}},copies=2"], ""),
    ],
)
def test_the_mounts_of_a_service_are_validated_together(replicas: int, mounts: list[str], said: str) -> None:
    spec = ServiceSpec()
    spec.annotations.name, spec.replicated.replicas, spec.task.container.image = "db", replicas, "postgres"
    spec.task.container.mounts.extend(parse_mount(f"target=/{at},{text}") for at, text in enumerate(mounts))
    if said:
        with pytest.raises(SpecError, match=said):
            check_service(spec)
    else:
        check_service(spec)


def test_on_loss_copy_is_refused_as_a_swarm_default() -> None:
    with pytest.raises(SpecError, match="for a mount that has copies"):
        check_cluster_spec(ClusterSpec(volume_on_loss=OnLoss.ON_LOSS_COPY))


def compose(keys: str) -> str:
    return f"services: {{db: {{image: pg, volumes: [{{source: db, target: /data, {keys}}}]}}}}\nvolumes: {{db: }}\n"


@pytest.mark.parametrize("place", ["{}", "volume: {{{}}}"])
def test_copy_settings_round_trip_through_a_compose_file(place: str) -> None:
    wanted = stack(compose(place.format("x-flota: {copies: 2, every: 1m30s, lease: 9s, on_loss: copy}")))
    [mount] = wanted.services[0].task.container.mounts
    assert (mount.volume_copies, every(mount), lease_of([mount])) == (2, 90, 9)
    assert mount.volume_on_loss == OnLoss.ON_LOSS_COPY
    assert list(stack(to_yaml(exported(wanted).tree)).services[0].task.container.mounts) == [mount]


@pytest.mark.parametrize("keys", ["copys: 2", "copies: many", "copies: 2, on_loss: kopy", "every: 5s"])
def test_invalid_copy_settings_in_a_compose_file_are_refused(keys: str) -> None:
    with pytest.raises(ComposeError):
        stack(compose(f"volume: {{x-flota: {{{keys}}}}}"))
