"""The index of references: which stored objects use a secret, config, network, image or user. Pure.

Each kind in FIELDS has the store's index INDEX, whose keys are (what is referred to, its id or name). A field that
refers to one of these needs a row here; tests/unit/manager/store/test_references.py finds those that lack one.

A consumer of a secret or config gets a rotated value in one of three ways:

* The kinds in FOLLOWING resolve their name at each use (versions.py).
* The other kinds in FIELDS hold one version until they are updated. Variables and templates read a service's mounts.
* The reverse proxy finds certificates, middleware files and their user lists by label, and takes the current version.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any

from google.protobuf.message import Message

from flota.specs.access.ownership import HOOK, HOOK_USER
from flota.specs.images.image_ownership import image_key
from flota.specs.services.task_images import images_of
from flota.specs.stacks.stack_records import RECORD

INDEX = "reference"
SECRET, CONFIG, NETWORK, IMAGE, USER = "secret", "config", "network", "image", "user"
# Secrets and configs that are referred to by name. A name may look like another object's id.
SECRET_NAME, CONFIG_NAME = "secret name", "config name"
# A route's host. It counts as a reference to every certificate that is valid for that host.
HOST = "host"

# By kind name: the path of each referring field, and the type of object that it refers to.
FIELDS: Mapping[str, Mapping[str, str]] = {
    "service": {
        "spec.task.container.secrets.secret_id": SECRET,
        "spec.task.container.configs.config_id": CONFIG,
        "spec.task.container.image": IMAGE,
        "spec.task.container.pre_start.image": IMAGE,
        "spec.task.networks.target": NETWORK,
        "spec.routes.users_secret": SECRET_NAME,
        "spec.routes.error_page": CONFIG_NAME,
        "spec.routes.host": HOST,
        "schedule_status.owner.user": USER,
        "followed_image.owner.user": USER,
    },
    "followed_stack": {
        "spec.git_secret": SECRET_NAME,
        "spec.age_secret": SECRET_NAME,
        "spec.webhook_secret": SECRET_NAME,
        "spec.registry_secret": SECRET_NAME,
        "spec.variables_secret": SECRET_NAME,
        "owner.user": USER,
    },
    "backup_target": {"password_secret": SECRET_NAME, "credentials_secret": SECRET_NAME},
    "notifier": {"secret_id": SECRET, "added_by": USER, "owner.user": USER},
    "cluster": {"spec.acme.eab_secret": SECRET_NAME},
    "config": {},
}
FOLLOWING = ("followed_stack", "cluster")


def keys_of(word: str) -> Callable[[Any], set[Hashable]]:
    """Return the function that computes the reference index keys for objects of the kind `word`."""
    fields = [(path.split("."), target) for path, target in FIELDS[word].items()]

    def keys(obj: Any) -> set[Hashable]:
        found = [(target, value) for path, target in fields for value in _values(obj, path) if value]
        found += _derived(word, obj)
        found += [(HOST, f"*.{value.partition('.')[2]}") for target, value in found if target == HOST]
        return {(target, image_key(value) if target == IMAGE else value) for target, value in found}

    return keys


def _values(value: Any, path: list[str]) -> list[str]:
    for position, name in enumerate(path):
        if not isinstance(value, Message):
            return [found for element in value for found in _values(element, path[position:])]
        value = getattr(value, name)
    return [value] if isinstance(value, str) else list(value)


def _derived(word: str, obj: Any) -> Iterator[tuple[str, str]]:
    """References in fields whose meaning depends on another field."""
    if word == "service":
        yield from ((IMAGE, image) for image in images_of(obj.spec.task)[1:])
    elif word == "config":
        labels = obj.spec.annotations.labels
        if labels.get(RECORD) == HOOK and labels.get(HOOK_USER):
            yield USER, labels[HOOK_USER]
