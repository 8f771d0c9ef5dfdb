"""This node's credentials for mirrors, from the files of containers-auth.json(5) and of `flota login`.

A task's own credentials are for its image's registry, and never go to a mirror.
"""

import base64
import json
import os
from collections.abc import Mapping
from pathlib import Path

from flota.rpc.errors import InvalidArgument
from flota.worker.images.credentials import Credentials, credentials
from flota.worker.images.errors import RegistryUnavailable
from flota.worker.images.json_documents import from_json
from flota.worker.images.registry.configuration import Endpoint

_OF_MACHINE = Path("/etc/containers/auth.json")


def login_for(mirror: Endpoint, environment: Mapping[str, str] = os.environ) -> Credentials | None:
    """Return the mirror's credentials from the first file that has them. Blocks. Raises RegistryUnavailable."""
    parts = f"{mirror.host}/{mirror.path}".split("/")
    # Try the longest key first, because a key may include a repository path.
    keys = ["/".join(parts[:count]) for count in range(len(parts), 0, -1)]
    for file in _files(environment):
        try:
            entries = {_plain(key): entry for key, entry in (from_json(file.read_bytes()).get("auths") or {}).items()}
            for key in keys:
                # An entry has the fields of X-Registry-Auth.
                if found := credentials(base64.b64encode(json.dumps(entries.get(key) or {}).encode()).decode()):
                    return found
        except FileNotFoundError:
            continue
        except OSError as error:
            raise RegistryUnavailable(f"credentials of mirror {mirror.host}: {file}: {error.strerror}") from None
        except (ValueError, AttributeError, InvalidArgument):
            raise RegistryUnavailable(f"credentials of mirror {mirror.host}: {file} has no valid auths") from None
    return None


def _files(environment: Mapping[str, str]) -> list[Path]:
    if named := environment.get("REGISTRY_AUTH_FILE"):
        return [Path(named)]
    files = [_OF_MACHINE]
    if home := environment.get("HOME"):
        files.append(Path(home, ".config/containers/auth.json"))
    if docker := environment.get("DOCKER_CONFIG") or (home and f"{home}/.docker"):
        files.append(Path(docker, "config.json"))
    return files


def _plain(key: str) -> str:
    """Normalize a key: a URL is reduced to its host."""
    return key.partition("://")[2].partition("/")[0] if "://" in key else key.rstrip("/")
