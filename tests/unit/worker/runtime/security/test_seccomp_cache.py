"""A compiled seccomp filter is reused, but only for the same profile."""

import base64
import json
from pathlib import Path
from typing import Any

from flota.worker.runtime.security.seccomp_cache import Filters


def config(profile: str | None) -> dict[str, Any]:
    linux: dict[str, Any] = {"cgroupsPath": "/flota/c1"}
    return {"linux": linux | ({"seccomp": {"defaultAction": profile}} if profile else {}), "hostname": "host"}


def test_a_filter_is_used_again_for_the_same_profile(tmp_path: Path) -> None:
    filters = Filters(tmp_path)
    (tmp_path / "c1").mkdir()
    (tmp_path / "c1/seccomp.bpf").write_bytes(b"compiled")
    filters.learn(config("one"), "c1")
    # No filter file exists with runc, or if the container exited immediately.
    filters.learn(config("two"), "gone")
    for profile, expected in (
        ("one", {"run.oci.seccomp_bpf_data": base64.b64encode(b"compiled").decode()}),
        ("two", None),
        (None, None),
    ):
        wanted = config(profile)
        written = json.loads(filters.text(wanted))
        assert written.pop("annotations", None) == expected
        assert written == wanted
