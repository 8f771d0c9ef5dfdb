"""Serializes config.json, which is mostly the seccomp profile, and caches the compiled filters.

Before 1.10, crun compiles the profile for every container, which takes about 15 ms of CPU time. crun leaves the filter
in its state directory, and accepts a precompiled one through an annotation. The profile is always included too, for
runtimes that ignore the annotation. flota compiles its default profiles itself (libseccomp.py).
"""

import base64
import json
import platform
from collections import OrderedDict
from collections.abc import Collection
from pathlib import Path
from typing import Any

import structlog

from flota.worker.runtime.security import libseccomp, seccomp

_log = structlog.get_logger("runtime")
_ANNOTATION = "run.oci.seccomp_bpf_data"
_FILE = "seccomp.bpf"
# The maximum number of cached filters. Containers with the same capabilities share a profile.
_KEPT = 32


class Filters:
    """The filter cache. `state_root` is the runtime's state directory. The methods work in any thread."""

    def __init__(self, state_root: Path) -> None:
        self._state_root = state_root
        self._known: OrderedDict[str, str] = OrderedDict()
        # The profile that was written last, and its text.
        self._last: tuple[object, str] = (None, "")

    def text(self, config: dict[str, Any]) -> str:
        """The text of a config.json, with an annotation for the filter of its profile if that is cached."""
        others, linux = config.copy(), config["linux"].copy()
        del others["linux"]
        profile = linux.pop("seccomp", None)
        if profile is None:
            return json.dumps(config)
        text = self._text(profile)
        if (known := self._known.get(text)) is not None:
            others["annotations"] = others.get("annotations", {}) | {_ANNOTATION: known}
        return f'{{"linux": {{"seccomp": {text}, {json.dumps(linux)[1:]}, {json.dumps(others)[1:]}'

    def learn(self, config: dict[str, Any], container_id: str) -> None:
        """Cache the filter of a container that was just created from `config`."""
        profile = config["linux"].get("seccomp")
        if profile is None or (key := self._text(profile)) in self._known:
            return
        try:
            filter_ = (self._state_root / container_id / _FILE).read_bytes()
        except OSError:
            # The runtime is not crun, or the container has ended already.
            return
        if filter_:
            self._keep(key, filter_)

    def compile_default(self, capabilities: Collection[str]) -> None:
        """Cache the filter of the default profile for these capabilities. Blocks, unless it is cached already."""
        profile = seccomp.profile(capabilities, platform.machine())
        if (key := self._text(profile)) not in self._known:
            try:
                self._keep(key, libseccomp.compile_profile(profile))
            except OSError as error:
                _log.info("leaving the seccomp profile to crun, so containers start more slowly", reason=str(error))

    def _keep(self, key: str, filter_: bytes) -> None:
        self._known[key] = base64.b64encode(filter_).decode()
        while len(self._known) > _KEPT:
            self._known.popitem(last=False)

    def _text(self, profile: object) -> str:
        last, text = self._last
        if last is not profile:
            text = json.dumps(profile)
            self._last = profile, text
        return text
