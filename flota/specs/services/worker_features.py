"""The settings of a container that workers of earlier releases would ignore or reject."""

from flota.specs.services.secret_variables import secrets_in
from flota.v1 import features
from flota.v1.specs_pb2 import ContainerSpec
from flota.v1.volume_labels import DATA_FOLDER


def needed_feature(container: ContainerSpec) -> features.Feature | None:
    """The newest feature that the container's node has to support, if there is one."""
    if any(
        mount.image_writable or (mount.volume_subpath and DATA_FOLDER in mount.volume_labels)
        for mount in container.mounts
    ):
        return features.SHIPPED_FILES
    if container.pre_start or container.post_start or container.pre_stop:
        return features.HOOKS
    if container.healthcheck.http or container.healthcheck.tcp:
        return features.NETWORK_HEALTH_CHECKS
    if any(secrets_in(variable.partition("=")[2]) for variable in container.env):
        return features.SECRET_VARIABLES
    return None
