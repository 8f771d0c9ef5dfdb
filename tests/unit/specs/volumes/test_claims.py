"""Which mounts hold data, and which tasks share them."""

import pytest

from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.claims import Kind, Scope, claims_of
from flota.v1.objects_pb2 import Service, Task


@pytest.mark.parametrize(
    ("mount", "expected"),
    [
        ("source=data", (Kind.PLAIN, Scope.SERVICE)),
        ("source=data-{{.Task.Slot}}", (Kind.PLAIN, Scope.SLOT)),
        ("source=data-{{.Node.Hostname}}-{{.Task.Slot}}", (Kind.PLAIN, Scope.NODE)),
        ("source=data-{{.Task.ID}}", (Kind.PLAIN, Scope.TASK)),
        ("source=data,volume-opt=type=nfs,volume-opt=device=:/export", (Kind.SHARE, Scope.SERVICE)),
        ("source=data,volume-opt=type=cifs,volume-opt=device=//server/share", (Kind.SHARE, Scope.SERVICE)),
        ("source=data,volume-opt=o=bind,volume-opt=device=/srv", (Kind.DEVICE, Scope.SERVICE)),
        ("type=bind,source=/etc/letsencrypt", (Kind.BIND, Scope.SERVICE)),
        ("type=bind,source=/etc/localtime", None),
        ("type=bind,source=/lib/modules/", None),
        ("type=bind,source=/var/run/docker.sock", None),
        ("type=bind,source=/dev", None),
        ("source=data,volume-opt=type=tmpfs,volume-opt=device=tmpfs", None),
        ("type=volume", None),
        ("type=tmpfs", None),
    ],
)
def test_a_service_and_its_task_have_the_same_claims(mount, expected):
    spec = {"container": {"mounts": [parse_mount(f"target=/data,{mount}")]}}
    for claimant in (Task(spec=spec), Service(spec={"task": spec})):
        assert [(one.kind, one.scope) for one in claims_of(claimant).written] == ([expected] if expected else [])
