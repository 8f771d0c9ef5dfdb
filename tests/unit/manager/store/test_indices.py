"""The keys under which the store finds an object."""

import pytest

from flota.manager.store import references
from flota.manager.store.references import HOOK, HOOK_USER, HOST, RECORD, USER
from flota.manager.store.schema import ANY_COPIED, KINDS, SHARED, STACK, word_of
from flota.v1.objects_pb2 import Config, Node, Service, Task, VolumeHome


def labelled(labels):
    return {"annotations": {"labels": labels}}


def mounting(**mount):
    return Service(spec={"task": {"container": {"mounts": [{"type": "TYPE_VOLUME", "source": "data", **mount}]}}})


@pytest.mark.parametrize(
    ("obj", "index", "keys"),
    [
        (Service(spec={"endpoint": {"ports": [{"published_port": 80}, {"target_port": 81}]}}), "port", {(0, 80)}),
        (Service(spec={"task": {"networks": [{"target": "n"}]}}), "network", {"n"}),
        (Service(spec=labelled({STACK: "shop"})), "stack", {"shop"}),
        (Service(spec=labelled({SHARED: "a, b"})), "shared_with", {"a", "b"}),
        (Service(spec={"routes": [{"host": "a.b.c"}]}), references.INDEX, {(HOST, "a.b.c"), (HOST, "*.b.c")}),
        (mounting(), "volume", {"data"}),
        (mounting(), "copied", set()),
        (mounting(volume_copies=2), "copied", {ANY_COPIED}),
        (Task(networks=[{"network_id": "a"}], spec={"networks": [{"target": "b"}]}), "network", {"a", "b"}),
        (Task(spec={"container": {"secrets": [{"secret_id": "s"}]}}), "secret", {"s"}),
        (Task(spec={"container": {"configs": [{"config_id": "c"}]}}), "config", {"c"}),
        (Task(spec=mounting().spec.task, status={"state": "TASK_STATE_RUNNING"}), "lease", set()),
        (VolumeHome(copies=[{}]), "copied", {ANY_COPIED}),
        (VolumeHome(former_homes=[{}]), "copied", {ANY_COPIED}),
        (VolumeHome(copy_trouble="behind"), "copied", {ANY_COPIED}),
        (Node(manager_status={"raft_id": 7}), "raft_id", {7}),
        (Node(spec={"desired_role": "NODE_ROLE_MANAGER"}), "changes_role", {True}),
        (Node(status={"address": "192.0.2.1"}), "address", {"192.0.2.1"}),
        (Node(description={"tunnel_keys": [{"public_key": b"k"}]}), "tunnel_key", {b"k"}),
        (Config(spec=labelled({RECORD: HOOK, HOOK_USER: "ann"})), references.INDEX, {(USER, "ann")}),
        (Config(spec=labelled({HOOK_USER: "ann"})), references.INDEX, set()),
        (Config(spec=labelled({RECORD: HOOK})), references.INDEX, set()),
    ],
)
def test_an_object_has_these_keys_and_an_empty_one_has_none(obj, index, keys):
    keys_of = KINDS[word_of(obj)].indices[index]
    assert set(keys_of(obj)) == keys
    assert set(keys_of(type(obj)())) == set()
