"""Reads Docker's JSON as Go's encoding/json does: the keys of a struct match in any case, and null counts as absent.

A shape says where a document has structs. It is a dict for a struct, `{ANY_KEY: shape}` for a map, whose keys keep
their case, `[shape]` for a list, "" for a string, and None for any other value. Pure.
"""

import json
from collections.abc import Mapping
from typing import Any

ANY_KEY = "*"


def _plain(names: str) -> dict[str, Any]:
    return dict.fromkeys(names.split())


LOGIN = _plain("username password auth identitytoken registrytoken serveraddress")
CLIENT_CONFIG = {"auths": {ANY_KEY: LOGIN}, "credHelpers": {ANY_KEY: ""}, "credsStore": ""}
HELPER_ANSWER = _plain("Username Secret")
TOKEN_ANSWER = _plain("token access_token expires_in")
_ERROR = _plain("code message details detail error error_description")
ERROR_ANSWER = _ERROR | {"errors": [_ERROR]}
_PLATFORM = _plain("architecture os variant os.version os.features")
_CONTENT = _plain("mediaType artifactType") | {"annotations": {ANY_KEY: ""}}
_DESCRIPTOR = _CONTENT | _plain("digest size") | {"platform": _PLATFORM}
# An image's manifest, or an index.
MANIFEST = _CONTENT | {"config": _DESCRIPTOR, "layers": [_DESCRIPTOR], "manifests": [_DESCRIPTOR]}
# The manifest.json of `docker save`.
SAVED_IMAGES = [_plain("Config RepoTags Layers")]
CONTAINER_CONFIG = {
    **_plain("User WorkingDir StopSignal StopTimeout ArgsEscaped"),
    **{name: [""] for name in ("Env", "Entrypoint", "Cmd", "Shell", "OnBuild")},
    "Labels": {ANY_KEY: ""},
    "Volumes": {ANY_KEY: {}},
    "ExposedPorts": {ANY_KEY: {}},
    "Healthcheck": _plain("Test Interval Timeout StartPeriod StartInterval Retries"),
}
IMAGE_CONFIG = {
    **_PLATFORM,
    **_plain("created author comment parent"),
    "config": CONTAINER_CONFIG,
    "rootfs": _plain("type diff_ids"),
    "history": [_plain("created created_by author comment empty_layer")],
}


def read_json(data: bytes | str, shape: Any = None) -> Any:
    """Parse untrusted JSON, and spell its keys as `shape` does. Raises ValueError. The caller checks the types."""
    try:
        return shaped(json.loads(data), shape)
    except RecursionError:
        raise ValueError("lists or objects are nested too deeply") from None


def folded(struct: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that are not null, by their case-folded names. The last of several spellings wins."""
    return {key.casefold(): value for key, value in struct.items() if value is not None}


def shaped(value: Any, shape: Any) -> Any:
    """Return a parsed value with its keys spelled as `shape` does."""
    if value is None:
        # A list or map keeps a null item, as the zero value of its type.
        return None if shape is None else type(shape)()
    if isinstance(shape, list) and isinstance(value, list):
        return [shaped(item, shape[0]) for item in value]
    if not isinstance(shape, dict) or not isinstance(value, dict):
        return value
    if ANY_KEY in shape:
        return {key: shaped(item, shape[ANY_KEY]) for key, item in value.items()}
    names, fields = {name.casefold(): name for name in shape}, folded(value)
    unknown = {key: item for key, item in value.items() if key.casefold() not in names}
    return {names[key]: shaped(item, shape[names[key]]) for key, item in fields.items() if key in names} | unknown
