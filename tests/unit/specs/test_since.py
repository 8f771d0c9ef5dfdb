"""The option `(since)`, on a message of its own, because a release need not have such a field."""

from google.protobuf import descriptor_pool, message_factory, text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from flota.specs.features import Feature, used_by

MOTTO, RANK = Feature(13, "a motto"), Feature(14, "a rank")
SCHEMA = """
name: "tests/since.proto" package: "tests" dependency: "flota/v1/auth.proto"
message_type {
  name: "Spec"
  field { name: "name" number: 1 type: TYPE_STRING }
  field { name: "motto" number: 2 type: TYPE_STRING options { [flota.v1.since] { level: 13 what: "a motto" } } }
  field { name: "rank" number: 3 type: TYPE_UINT32 options { [flota.v1.since] { level: 14 what: "a rank" } } }
  field { name: "part" number: 4 type: TYPE_MESSAGE type_name: ".tests.Spec" }
  field { name: "parts" number: 5 type: TYPE_MESSAGE type_name: ".tests.Spec" label: LABEL_REPEATED }
}
"""
_FILE = descriptor_pool.Default().Add(text_format.Parse(SCHEMA, FileDescriptorProto()))
Spec = message_factory.GetMessageClass(_FILE.message_types_by_name["Spec"])


def test_fields_declare_their_features_at_any_depth():
    assert not list(used_by(Spec(name="a", part={"name": "b"}, parts=[{"name": "c"}])))
    assert list(used_by(Spec(part={"motto": "b"}, parts=[{}, {"part": {"rank": 1}}]))) == [MOTTO, RANK]


def test_only_a_changed_field_needs_its_feature():
    stored = Spec(motto="a", part={"motto": "a"})
    assert not list(used_by(Spec(name="b", motto="a", part={"name": "b", "motto": "a"}), stored))
    assert list(used_by(Spec(motto="b", part={"motto": "a"}), stored)) == [MOTTO]


def test_an_explicit_zero_is_a_change():
    assert list(used_by(Spec(rank=0), Spec())) == [RANK]
    assert not list(used_by(Spec(rank=0), Spec(rank=0)))
