"""A new service does not write to the storage of one that the file has lost."""

from flota.stacks import lost_writers
from tests.unit.manager.volumes.objects import DB, cases, changed, service

DEVICE = "volume-opt=o=bind,volume-opt=device=/srv/db"


@cases(
    volume=("data", "data", DB),
    path=("/srv/db", "/srv/db/", service("db", "/srv/db")),
    below_the_path=("/srv/db", "/srv/db/data", service("db", "/srv/db")),
    above_the_path=("/srv/db/data", "/srv/db", service("db", "/srv/db/data")),
    same_device=("/srv/db", f"new,{DEVICE}", service("db", f"old,{DEVICE}")),
    per_slot=("v1", "v{{.Task.Slot}}", service("db", "v{{.Task.Slot}}", replicas=3)),
    named_by_service=("", "{{.Service.Name}}", service("db", "{{.Service.Name}}")),
    other_path=("", "/srv/db2", service("db", "/srv/db")),
    reads=("", "data,ro", DB),
    was_only_read=("", "data", service("db", "data,ro")),
    stopped=("", "data", changed(DB, spec__stopped=True)),
    socket=("", "/var/run/docker.sock", service("db", "/var/run/docker.sock")),
    clock=("", "/etc/localtime", service("db", "/etc/localtime")),
)
def test_two_services_write_to_the_same_storage(expected, given):
    assert lost_writers.common_storage(service("postgres", given[0]), given[1]) == expected
    refusal = lost_writers.LostWriters([service("cache", "other"), given[1]]).refusal(service("postgres", given[0]))
    assert f" {expected}, as does service db," in str(refusal) if expected else not refusal
