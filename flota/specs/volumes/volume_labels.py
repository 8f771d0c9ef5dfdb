"""Volume labels that flota interprets."""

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
# The seconds for which that task ran. A saved volume without this label stays until a user removes it.
SAVED_RUN_TIME = "flota.saved.run-time"
