"""Every field that an operator can write is classified by an option in its .proto file."""

import re

from flota.manager.access import fields
from flota.manager.access.privileged_settings import LOG_ADDRESSES, LOG_FILES
from flota.specs.logs import log_drivers
from flota.v1.auth_pb2 import hold
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec


def all_fields():
    found, waiting = {}, [root.DESCRIPTOR for root in fields.ROOTS]
    while waiting:
        for field in waiting.pop().fields:
            if field.full_name not in found and fields.has_classified_parts(field):
                waiting.append(field.message_type)
            found[field.full_name] = field
    return found


def test_each_field_is_in_exactly_one_class():
    found = all_fields()
    wrong = [
        name
        for name, field in found.items()
        if bool(field.GetOptions().Extensions[hold]) == bool(fields.access_of(field))
    ]
    assert not wrong, "give each of these either (hold) or (access): proto/flota/v1/auth.proto explains both"


def test_each_log_option_that_names_a_file_or_address_is_classified():
    options = set().union(*log_drivers._OPTIONS.values())
    places = {one for one in options if re.search("(cert|key|file|address|url|path|socket|dir)$", one)}
    assert places - {"max-file", "cache-max-file", "no-file", "keep-file"} == LOG_FILES | LOG_ADDRESSES


def test_a_field_of_a_newer_release_is_for_admins_and_counts_as_a_change():
    known, newer = ServiceSpec(), ServiceSpec()
    newer.task.container.MergeFromString(b"\xf8\x3f\x01")
    assert list(fields.admin_fields(newer)) == ["a field that this manager's release does not know"]
    assert fields.first_difference(newer, known)
    assert fields.first_difference(known, newer)
    scaled = ServiceSpec.FromString(newer.SerializeToString())
    scaled.replicated.replicas = 3
    assert not fields.first_difference(scaled, newer)


def test_a_field_without_a_class_is_for_admins():
    assert fields.admin_reason(Task.DESCRIPTOR.fields_by_name["node_id"]) == "the field node_id"


def test_following_an_image_counts_as_a_change_even_without_options():
    assert fields.first_difference(ServiceSpec(follow_image={}), ServiceSpec()) == "follow_image"


def test_a_change_within_a_list_element_counts():
    ours, theirs = (ServiceSpec(task={"container": {"mounts": [{"source": path}]}}) for path in ("/", "/srv"))
    assert fields.first_difference(ours, theirs) == "task.container.mounts[0].source"


def test_a_field_of_a_newer_release_does_not_make_a_restart_count_as_a_change():
    before = ServiceSpec(annotations={"name": "web"})
    before.task.container.MergeFromString(b"\xf8\x3f\x01")
    restarted = ServiceSpec.FromString(before.SerializeToString())
    restarted.task.force_update = 1
    assert not fields.first_difference(restarted, before)


def test_an_empty_message_does_not_count_as_a_change():
    assert not fields.first_difference(ServiceSpec(task={"container": {}}), ServiceSpec())
