"""The daemon's directory locks, its node record, and its startup errors."""

import os
from pathlib import Path

import pytest

from flota.node import record as records
from flota.node.options import DaemonOptions
from flota.node.paths import CannotStart, NodePaths
from flota.v1.process_pb2 import NodeRecord
from flota.v1.types_pb2 import Peer


def test_a_second_daemon_is_refused_with_the_pid_of_the_first(tmp_path: Path) -> None:
    first = NodePaths(tmp_path / "state", tmp_path / "run").claim()
    for second in (NodePaths(tmp_path / "state", tmp_path / "run2"), NodePaths(tmp_path / "state2", tmp_path / "run")):
        taken = tmp_path / ("state" if second.state.name == "state" else "run")
        with pytest.raises(CannotStart, match=rf"another flota daemon \(process {os.getpid()}\) is using {taken}$"):
            second.claim()
    for descriptor in first:
        os.close(descriptor)
    for descriptor in NodePaths(tmp_path / "state", tmp_path / "run").claim():
        os.close(descriptor)


def test_a_failed_claim_releases_the_locks_it_took(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(CannotStart, match=r"cannot use the directory .*/file/run: Not a directory"):
        NodePaths(tmp_path / "state", tmp_path / "file/run").claim()
    for descriptor in NodePaths(tmp_path / "state", tmp_path / "run").claim():
        os.close(descriptor)


def test_a_path_too_long_for_a_socket_is_refused(tmp_path: Path) -> None:
    with pytest.raises(CannotStart, match=r"the sockets in it would have paths of \d+ bytes, 107 are allowed"):
        NodePaths(tmp_path / "state", tmp_path / ("x" * 100)).claim()


def test_a_record_is_stored_loaded_and_removed(tmp_path: Path) -> None:
    file = tmp_path / "node.json"
    assert records.load(file) is None
    record = NodeRecord(advertise_address="192.0.2.2:2377", managers=[Peer(node_id="n1", address="192.0.2.1:2377")])
    records.store(file, record)
    assert records.load(file) == record
    assert set(tmp_path.iterdir()) == {file, file.with_suffix(".later")}
    # Simulate a power failure while the record was being replaced.
    file.with_suffix(".new").touch()
    records.remove(file)
    assert not list(tmp_path.iterdir())
    records.remove(file)
    assert records.load(file) is None


@pytest.mark.parametrize("content", [b"", b"{", b'{"listenAddress": 5}', b"\xff\xfe"])
def test_a_corrupt_record_is_reported_with_its_path(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "node.json").write_bytes(content)
    with pytest.raises(CannotStart, match=r"node\.json is damaged: "):
        records.load(tmp_path / "node.json")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (DaemonOptions(state_directory=Path("here")), "invalid --state-dir 'here': an absolute path is needed"),
        (DaemonOptions(cgroup_parent="flota"), "invalid --cgroup-parent 'flota': a path like /flota is needed"),
        (DaemonOptions(cgroup_parent="/a/../b"), "invalid --cgroup-parent '/a/../b'"),
        (DaemonOptions(manager_metrics="9323"), "invalid --manager-metrics '9323': host:port is needed, or nothing"),
        (DaemonOptions(worker_metrics="x:0"), "invalid --worker-metrics 'x:0'"),
        (DaemonOptions(engine_labels={"": "x"}), "invalid --label: it has no key"),
        (DaemonOptions(insecure_registries=["http://r"]), "invalid --insecure-registry 'http://r': HOST\\[:PORT\\]"),
        (DaemonOptions(generic_resources=["gpu"]), "invalid --generic-resource 'gpu': KIND=NUMBER or KIND=NAME"),
    ],
)
def test_invalid_options_are_refused_by_name(options: DaemonOptions, words: str) -> None:
    with pytest.raises(CannotStart, match=words):
        options.check()


def test_the_defaults_are_allowed() -> None:
    DaemonOptions().check()
    DaemonOptions(manager_metrics="", worker_metrics="[::1]:9", generic_resources=["gpu=2", "gpu=UUID1"]).check()
    DaemonOptions(insecure_registries=["registry", "registry:5000", "10.0.0.1:80", "[fd00::1]:5000"]).check()


def test_newer_fields_are_stored_separately_and_apply_only_to_matching_addresses(tmp_path: Path) -> None:
    file = tmp_path / "node.json"
    first, second = (NodeRecord(advertise_address=f"10.0.0.{n}:2377", advertise_name=f"m{n}.test") for n in (1, 2))
    records.store(file, first)
    before = file.read_text()
    assert "m1.test" not in before
    records.store(file, second)
    assert records.load(file) == second
    # Simulate a power failure between the writes of the two files.
    file.write_text(before)
    assert records.load(file) == first
    # Simulate an earlier release that has rejoined with another address.
    file.write_text(before.replace("10.0.0.1", "10.0.0.3"))
    assert records.load(file) == NodeRecord(advertise_address="10.0.0.3:2377")
