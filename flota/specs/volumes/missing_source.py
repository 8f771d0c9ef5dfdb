"""Docker's own paths, and the advice for a bind mount whose source does not exist."""

import posixpath
import re

DOCKER_SOCKETS = ("/var/run/docker.sock", "/run/docker.sock")
FLOTA_SOCKET = "/run/flota/docker.sock"
_DOCKER_STATE, _FLOTA_STATE = "/var/lib/docker", "/var/lib/flota"
SOCKET_CONTROL = "gives control of its node, and on a manager of the whole swarm, even if it is read-only"
# Follows a printed `mkdir`. Only the node knows the container's user.
GIVE_FOLDER = "if the service writes to it and does not run as root, make its user the owner"
_FILE_NAME = re.compile(
    r"(Caddy|Core)file|[^.].*\.(db|log)"
    r"|.*\.(cfg|cnf|conf|crt|env|htpasswd|ini|json|key|pem|php|properties|py|sh|sql|sqlite3?|toml|txt|xml|ya?ml)"
)


def is_named_like_file(path: str) -> bool:
    """Whether a missing path is probably a file, so that no folder or volume may take its place."""
    return bool(_FILE_NAME.fullmatch(posixpath.basename(path)))


def has_docker_socket(source: str) -> bool:
    """Whether a bind mount of this path has Docker's socket or flota's equivalent."""
    path = posixpath.normpath(source).removeprefix("/var")
    return path in (*DOCKER_SOCKETS, FLOTA_SOCKET, "/run/flota/flota.sock", "/run/flota", "/run")


def is_docker_state(source: str) -> bool:
    """Whether the path is in Docker's data directory."""
    return f"{source}/".startswith(f"{_DOCKER_STATE}/")


def remedy(source: str) -> str:
    """The advice for both a deploy's warning and a task's error."""
    if source.endswith("/docker.sock"):
        return f"for flota's API, mount {FLOTA_SOCKET}"
    if source.startswith(f"{_DOCKER_STATE}/containers"):
        return f"flota's logs are in {_FLOTA_STATE}/tasks, in another format: use a logging driver, or Docker's API"
    if is_docker_state(source):
        below = source.removeprefix(_DOCKER_STATE)
        return f"flota's default path is {_FLOTA_STATE}{below if below.startswith('/volumes') else ''}"
    return "copy it there with its content; for a relative path in a Compose file: flota stack deploy --ship-files"
