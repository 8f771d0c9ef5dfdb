"""Volume labels that flota interprets."""

# The label of an anonymous volume, as in Docker.
ANONYMOUS = "com.docker.volume.anonymous"
# The relative path of the bind mount that the volume replaces.
DATA_FOLDER = "flota.stack.folder"
# Marks a volume that replaces a folder with files because it existed when the service was created.
REPLACES_FILES = "flota.stack.replaces-files"
# The subfolders that the project has in that folder, one per line, parents first.
SUBFOLDERS = "flota.stack.subfolders"
