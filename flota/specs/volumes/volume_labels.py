"""Volume labels that flota interprets."""

from flota.specs.access.ownership import STACK
from flota.specs.volumes.claims import Kind, claims_of
from flota.v1.specs_pb2 import ServiceSpec

# The label of an anonymous volume, as in Docker.
ANONYMOUS = "com.docker.volume.anonymous"
# The relative path of the bind mount that the volume replaces.
DATA_FOLDER = "flota.stack.folder"
# Marks a volume that replaces a folder with files because it existed when the service was created.
REPLACES_FILES = "flota.stack.replaces-files"
# The subfolders that the project has in that folder, one per line, parents first.
SUBFOLDERS = "flota.stack.subfolders"
# Of a saved volume: the path at which the task wrote the files.
SAVED_PATH = "flota.saved.path"
# The seconds for which that task ran. No prune removes a volume SERVICE.saved-TIME that lacks this label.
SAVED_RUN_TIME = "flota.saved.run-time"
# Marks a NAME.replaced-TIME volume that has only the files which the image's have replaced, not all data of NAME.
SINGLE_FILES = "flota.replaced.single-files"
# Marks a volume whose older versions of files give way on a full disk. Its value is the number of those that have.
DELETED_VERSIONS = "flota.saved.deleted-versions"


def external_volumes(spec: ServiceSpec) -> set[str]:
    """Return the fixed names of the volumes that the service's file calls `external`. They lack the stack's label."""
    plain = (one for one in claims_of(spec) if one.kind is Kind.PLAIN and "{{" not in one.source)
    return {one.source for one in plain if STACK not in one.mount.volume_labels}
