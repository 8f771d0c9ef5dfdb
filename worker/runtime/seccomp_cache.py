"""Serializes config.json, which is mostly the seccomp profile, and caches the filters that crun compiles.

Before 1.10, crun compiles the profile for every container, which takes about 15 ms of CPU time. crun leaves the filter
in its state directory, and accepts a precompiled one through an annotation. The profile is always included too, for
runtimes that ignore the annotation. `compile` caches the default profile in advance.
"""

import base64
import json
import platform
from collections import OrderedDict
from pathlib import Path
from typing import Any

from flota.base.background import to_the_end
from flota.worker.runtime import processes, seccomp
from flota.worker.runtime.capabilities import effective
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.machine import Machine
from flota.worker.runtime.oci import Program

_ANNOTATION = "run.oci.seccomp_bpf_data"
_FILE = "seccomp.bpf"
_STATE = "state"
# The maximum number of cached filters. Containers with the same capabilities share a profile.
_KEPT = 32
# The ID of the container that `compile` creates.
_ID = "filter"


class Filters:
    """The filter cache. `state_root` is the runtime's state directory. All methods but `compile` work in any thread."""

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
        self._learn(config, self._state_root / container_id)

    def _learn(self, config: dict[str, Any], state: Path) -> None:
        profile = config["linux"].get("seccomp")
        if profile is None or (key := self._text(profile)) in self._known:
            return
        try:
            filter_ = (state / _FILE).read_bytes()
        except OSError:
            # The runtime is not crun, or the container has ended already.
            return
        if filter_:
            self._known[key] = base64.b64encode(filter_).decode()
            while len(self._known) > _KEPT:
                self._known.popitem(last=False)

    async def compile(self, program: Program, machine: Machine, scratch: Path) -> None:
        """Cache the default profile's filter by creating a container that is never started.

        `scratch` is a directory that does not exist yet; see `forget`. Raises ContainerError.
        """
        if program.name != "crun" or not machine.seccomp:
            return
        root = scratch / "rootfs"
        (root / "dev").mkdir(parents=True)
        (root / "program").touch(0o755)
        config = {
            "ociVersion": "1.0.2",
            "process": {"args": ["/program"], "cwd": "/", "user": {"uid": 0, "gid": 0}},
            "root": {"path": str(root)},
            "mounts": [],
            "linux": {
                "namespaces": [{"type": "pid"}, {"type": "mount"}],
                "seccomp": seccomp.profile(effective((), (), machine.capabilities), platform.machine()),
            },
        }
        (scratch / "config.json").write_text(json.dumps(config))
        # crun runs at low priority, because nothing waits for the filter. A separate state directory keeps a restarted
        # worker from adopting this container.
        state = scratch / _STATE
        quietly = _quietly(program, scratch)
        try:
            # If `create` were killed before it recorded the container, `delete` would not find the container's process.
            done = await to_the_end(processes.run([*quietly, "create", "--bundle", str(scratch), _ID]))
            if done.code != 0:
                raise ContainerError(f"{program.name} could not compile the seccomp profile: {done.output}")
            self._learn(config, state / _ID)
        finally:
            await to_the_end(processes.run([*quietly, "delete", "--force", _ID]))

    async def forget(self, program: Program, scratch: Path) -> None:
        """Delete the container that an interrupted `compile` left behind, which would wait forever to be started."""
        if (scratch / _STATE / _ID).exists():
            await processes.run([*_quietly(program, scratch), "delete", "--force", _ID])

    def _text(self, profile: object) -> str:
        last, text = self._last
        if last is not profile:
            text = json.dumps(profile)
            self._last = profile, text
        return text


def _quietly(program: Program, scratch: Path) -> list[str]:
    return ["nice", "-n", "19", program.path, "--root", str(scratch / _STATE), "--cgroup-manager=disabled"]
