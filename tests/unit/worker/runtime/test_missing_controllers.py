"""Without a cgroup controller, limits are omitted or refused as in Docker."""

import pytest

from flota.v1.types_pb2 import ResourceRequirements
from flota.worker.runtime.cgroups.helper_groups import HelperGroups
from flota.worker.runtime.configuration.limits import Ability, resources
from flota.worker.runtime.machine import missing_controllers


def test_only_a_cpu_limit_needs_its_controller(tmp_path):
    (tmp_path / "cgroup.controllers").write_text("pids\n")
    ability = Ability(missing_controllers=missing_controllers(tmp_path))
    memory = {"memory_bytes": 1 << 30}
    wanted = ResourceRequirements(limits=memory, reservations=memory, pids_limit=9, cpu_shares=9, cpuset_cpus="0")
    assert resources(wanted, ability).keys() == {"devices", "pids"}
    with pytest.raises(ValueError, match="needs the cgroup controller cpu"):
        resources(ResourceRequirements(limits={"nano_cpus": 10**9}), ability)


def test_helper_programs_get_no_groups_without_the_memory_controller(tmp_path):
    (tmp_path / "cgroup.controllers").write_text("cpu pids\n")
    HelperGroups(tmp_path / "helpers", tmp_path).repair()
    assert not (tmp_path / "helpers").exists()
