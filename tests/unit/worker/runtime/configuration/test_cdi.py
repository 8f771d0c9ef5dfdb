"""GPUs and other devices from Container Device Interface (CDI) files."""

import json
from pathlib import Path
from typing import Any

import pytest

from flota.v1.types_pb2 import GenericResource
from flota.worker.runtime.configuration import cdi
from flota.worker.runtime.container import BadContainer

# Shortened output of `nvidia-ctk cdi generate`. /dev/null and /dev/zero represent two GPUs.
NVIDIA = """
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
- name: "0"
  containerEdits:
    deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/null}]
- name: "1"
  containerEdits:
    deviceNodes: [{path: /dev/nvidia1, hostPath: /dev/zero, permissions: rw}]
- name: GPU-5f1c
  containerEdits:
    deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/null}]
- name: all
  containerEdits:
    deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/null}, {path: /dev/nvidia1, hostPath: /dev/zero}]
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  hooks:
  - {hookName: createContainer, path: /usr/bin/nvidia-cdi-hook, args: [nvidia-cdi-hook, update-ldcache]}
  mounts:
  - {hostPath: /usr/lib/libcuda.so.1, containerPath: /usr/lib/libcuda.so.1, options: [ro, nosuid, nodev, bind]}
"""


@pytest.fixture
def reader(tmp_path: Path) -> cdi.Reader:
    (tmp_path / "nvidia.yaml").write_text(NVIDIA)
    return cdi.Reader([tmp_path, tmp_path / "missing"])


def gpus(count: int = 0, *names: str) -> list[GenericResource]:
    return [GenericResource(kind="gpu", name=name) for name in names] or [GenericResource(kind="gpu", count=count)]


def config() -> dict[str, Any]:
    process = {"env": ["A=1", "NVIDIA_VISIBLE_DEVICES=all"], "user": {"uid": 0, "gid": 0, "additionalGids": [0]}}
    return {"process": process, "mounts": [], "linux": {"resources": {"devices": []}}}


def test_each_gpu_is_offered_as_one_node_resource(reader: cdi.Reader) -> None:
    assert [(one.kind, one.name) for one in cdi.offered(reader.read())] == [
        ("gpu", "nvidia.com/gpu=0"),
        ("gpu", "nvidia.com/gpu=1"),
    ]


def test_a_container_gets_the_edits_of_its_cdi_devices(reader: cdi.Reader) -> None:
    made, catalogue = config(), reader.read()
    names = cdi.chosen(catalogue, gpus(0, "nvidia.com/gpu=0", "nvidia.com/gpu=1"), of_service=True)
    cdi.add(made, catalogue, names)
    assert made["process"]["env"] == ["A=1", "NVIDIA_VISIBLE_DEVICES=void"]
    assert [(one["path"], one["major"], one["minor"]) for one in made["linux"]["devices"]] == [
        ("/dev/nvidia0", 1, 3),
        ("/dev/nvidia1", 1, 5),
    ]
    assert [one["access"] for one in made["linux"]["resources"]["devices"]] == ["rwm", "rw"]
    assert [one["destination"] for one in made["mounts"]] == ["/usr/lib/libcuda.so.1"]
    assert len(made["hooks"]["createContainer"]) == 1, "what the file has for all its devices counts once"


def test_the_node_chooses_the_gpus_of_a_standalone_container(reader: cdi.Reader) -> None:
    catalogue = reader.read()
    assert cdi.chosen(catalogue, gpus(-1), of_service=False) == ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]
    assert cdi.chosen(catalogue, gpus(1), of_service=False) == ["nvidia.com/gpu=0"]
    assert cdi.chosen(catalogue, gpus(0, "GPU-5f1c"), of_service=False) == ["nvidia.com/gpu=GPU-5f1c"]
    assert cdi.chosen(catalogue, gpus(0, "nvidia.com/gpu=all"), of_service=False) == ["nvidia.com/gpu=all"]
    with pytest.raises(BadContainer, match="3 are asked for, files in /etc/cdi or /var/run/cdi describe 2"):
        cdi.chosen(catalogue, gpus(3), of_service=False)
    with pytest.raises(BadContainer, match="could not select device driver"):
        cdi.chosen({}, gpus(-1), of_service=False)
    with pytest.raises(BadContainer, match="the device 7 is not on this node"):
        cdi.chosen(catalogue, gpus(0, "7"), of_service=False)


def test_manually_configured_resources_need_no_cdi_file(reader: cdi.Reader) -> None:
    assert cdi.chosen({}, [*gpus(0, "UUID1"), *gpus(2)], of_service=True) == []
    assert cdi.chosen(reader.read(), gpus(0, "GPU-5f1c"), of_service=True) == ["nvidia.com/gpu=GPU-5f1c"]
    with pytest.raises(BadContainer, match="is not on this node"):
        cdi.chosen({}, gpus(0, "nvidia.com/gpu=0"), of_service=True)


def test_changed_files_are_reloaded_and_invalid_ones_are_skipped(reader: cdi.Reader, tmp_path: Path) -> None:
    assert len(reader.read()) == 4
    device = {"name": "x", "containerEdits": {"netDevices": [{"hostInterfaceName": "a", "name": "b"}]}}
    (tmp_path / "other.json").write_text(json.dumps({"kind": "example.com/nic", "devices": [device]}))
    (tmp_path / "bad.json").write_text('{"kind": "nic", "devices": []}')
    (tmp_path / "worse.yaml").write_text("kind: [")
    (tmp_path / "worst.json").write_text("[]")
    catalogue = reader.read()
    assert len(catalogue) == 5
    with pytest.raises(BadContainer, match="netDevices is not supported"):
        cdi.add(config(), catalogue, ["example.com/nic=x"])
