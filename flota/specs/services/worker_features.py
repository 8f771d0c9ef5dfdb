"""The settings of a container that workers of earlier releases would ignore or reject."""

from flota.specs.services.secret_variables import secrets_in
from flota.v1 import features
from flota.v1.log_drivers import uses_container_fields
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.volume_labels import DATA_FOLDER


def needed_feature(task: TaskSpec) -> features.Feature | None:
    """The newest feature that the task's node has to support, if there is one."""
    container = task.container
    if any(ulimit.name == "as" for ulimit in container.ulimits):
        return features.ADDRESS_SPACE_LIMIT
    if uses_container_fields(task.log_driver):
        return features.CONTAINER_TAGS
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
