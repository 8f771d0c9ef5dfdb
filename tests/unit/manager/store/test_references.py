"""The index of references knows every stored field that refers to a secret, config, network, image or user."""

import re

from flota.manager.store.references import FIELDS, IMAGE, USER, keys_of
from flota.manager.store.schema import KINDS
from flota.specs.access.ownership import HOOK, HOOK_USER
from flota.specs.images.image_ownership import image_key
from flota.specs.stacks.stack_records import RECORD
from flota.v1.objects_pb2 import Config, Service

# A string field may be a reference if its name contains one of these words.
SUSPECT = re.compile(r"(^|_)(secret|config|network|image|user|owner|page|target|by)s?(_|$)")
# Fields that the index leaves out on purpose, each with all fields below it.
NOT_INDEXED = {
    "earlier and planned versions, which hold nothing": """
        Service.previous_spec ScheduleStatus.active_spec ServiceHistory.revisions Release.Member.removed
        StackBatch.changes
    """,
    "follows from the service; tasks have indices of their own": """
        Task.spec Task.networks Service.endpoint Task.endpoint Service.slot_addresses HttpRoute.resolution
        Service.image_limits Task.image_limits
    """,
    "hooks that cannot have an image": "ContainerSpec.post_start ContainerSpec.pre_stop",
    "indexed with the images that a task needs": "ContainerSpec.image_variants",
    "repeats an id that is indexed": "SecretReference.secret_name ConfigReference.config_name",
    "a record of the past": """
        Decision.by TaskStatus.applied_by StackRun.started_by Acknowledgement.by Renumbering.network_ids
        ServiceHistory.granted_images BackupTarget.retired_secret_ids DeployQueue.Waiter.started_by
        Node.removed_images OneOff.user Stack.Mounts.external_secrets FirewallExemptions.Ports.owner
    """,
    "ends by itself when its user is removed": "StackRun.owner Cluster.sessions",
    "a path, node, task or backup target": """
        Mount.target Mount.image_subpath Device.target HiddenVolume.target HiddenVolume.image_path VolumeMove.target_id
        BackupSearch.target BackupStatus.target Recovery.target LostVolume.target LostVolume.targets OneOff.target_id
        Recovery.state_target ShippedTime.target
    """,
    "a value, not a reference": """
        ContainerSpec.user Hook.user HttpRoute.users SignOnConfig.client_secret NodeDescription.network_devices
        ContainerStatus.image_entrypoint ContainerStatus.unmounted_volumes Task.target_ports Task.blocked_by
        ContainerStatus.kept_volumes ContainerStatus.held_volumes ContainerStatus.image_id InheritedVolumes.image_id
        InheritedVolumes.former_image_id InheritedVolumes.former_secrets_digest
    """,
}
EXEMPT = {f"flota.v1.{name}" for names in NOT_INDEXED.values() for name in names.split()}


def text_fields(message, prefix="", above=()):
    """Yield the path and descriptor of each string field and each exempt field below a message."""
    for field in message.fields:
        inner = field.message_type
        if inner is not None and inner.GetOptions().map_entry:
            inner = inner.fields_by_name["value"].message_type
        is_map_of_values = field.message_type is not None and inner is None
        if field.full_name in EXEMPT or field.type == field.TYPE_STRING or is_map_of_values:
            yield prefix + field.name, field
        elif inner is not None and inner not in above:
            yield from text_fields(inner, f"{prefix}{field.name}.", (*above, message))


def stored_fields():
    return {(word, path): field for word, kind in KINDS.items() for path, field in text_fields(kind.message.DESCRIPTOR)}


def test_every_reference_field_is_indexed():
    unknown = [
        f"{word}: {path} ({field.full_name.removeprefix('flota.v1.')})"
        for (word, path), field in stored_fields().items()
        if SUSPECT.search(field.name) and field.full_name not in EXEMPT and path not in FIELDS.get(word, ())
    ]
    assert not unknown, "add the path to FIELDS in manager/store/references.py, or the field to NOT_INDEXED here"


def test_the_lists_name_fields_that_exist():
    stored = stored_fields()
    assert {(word, path) for word, paths in FIELDS.items() for path in paths} <= stored.keys()
    assert {field.full_name for field in stored.values()} >= EXEMPT


def test_a_service_refers_to_the_images_that_it_mounts():
    container = {"image": "web:1", "mounts": [{"type": "TYPE_IMAGE", "source": "assets:1"}]}
    keys = keys_of("service")(Service(spec={"task": {"container": container}}))
    assert keys == {(IMAGE, image_key("web:1")), (IMAGE, image_key("assets:1"))}


def test_only_a_webhook_with_a_user_refers_to_that_user():
    def keys(labels):
        return keys_of("config")(Config(spec={"annotations": {"labels": labels}}))

    assert keys({RECORD: HOOK, HOOK_USER: "u1"}) == {(USER, "u1")}
    assert keys({RECORD: HOOK}) == keys({HOOK_USER: "u1"}) == set()
