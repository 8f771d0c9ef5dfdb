"""Checks the structure in docs/architecture.md: packages import only lower layers, and all package lists agree."""

import ast
import functools
import graphlib
import re
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.unit.sources import FOLDERS, ROOT, modules, package_of

# The other packages that each package may import. The table in docs/architecture.md lists the same.
MAY_IMPORT = {
    "flota.v1": set(),
    "flota.templates": set(),
    "flota.base": {"flota.v1"},
    "flota.specs": {"flota.templates", "flota.v1"},
    "flota.stacks": {"flota.specs", "flota.v1"},
    "flota.integrations": {"flota.base", "flota.specs", "flota.v1"},
    "flota.rpc": {"flota.base", "flota.specs", "flota.v1"},
    "flota.overlay": {"flota.rpc"},
    "flota.reverse_proxy": {"flota.rpc"},
    "flota.worker": {"flota.reverse_proxy", "flota.overlay", "flota.templates", "flota.integrations", "flota.rpc"},
    "flota.manager": {"flota.stacks", "flota.integrations", "flota.rpc"},
    "flota.node": {"flota.reverse_proxy", "flota.manager", "flota.worker", "flota.overlay", "flota.rpc"},
    "flota.lab": {"flota.worker", "flota.rpc"},
    "flota.simulation": {"flota.manager", "flota.stacks", "flota.specs", "flota.v1"},
    "flota.docker_api": {"flota.stacks", "flota.rpc"},
    "flota.client": {"flota.stacks", "flota.rpc"},
    "flota.checkout": {"flota.client", "flota.stacks", "flota.integrations", "flota.rpc"},
    "flota.dashboard": {"flota.client", "flota.stacks", "flota.rpc"},
    "flota.terminal": {"flota.client", "flota.stacks", "flota.templates", "flota.rpc"},
    "flota.admin": {"flota.terminal", "flota.client", "flota.stacks", "flota.integrations", "flota.rpc"},
}
MAY_IMPORT["flota.cli"] = {"flota.admin", "flota.templates"} | MAY_IMPORT["flota.admin"]
for below in MAY_IMPORT.values():
    if "flota.rpc" in below:
        below |= MAY_IMPORT["flota.rpc"]

ALSO = {
    # These run another front end.
    "flota/cli/commands/migrate.py": {"flota.docker_api"},
    "flota/admin/take_over/differences.py": {"flota.docker_api"},
    "flota/admin/take_over/docker.py": {"flota.docker_api"},
    "flota/cli/commands/dashboard.py": {"flota.dashboard"},
    # The package contains the command's manual pages and completion scripts.
    "flota/admin/packaging/contents.py": {"flota.cli"},
}
# The modules that look at a project's files must not take a failing disk for a missing file.
for name in ("compose/files", "compose/loading", "project_files", "translation/relative_mounts"):
    ALSO[f"stacks/{name}.py"] = {"flota.base"}

# The order inside a package, from the bottom. A module imports only from its own entry and earlier ones.
# An entry covers everything below its name that has no entry of its own.
LAYERS = {
    "flota.manager": """
        clocks store raft loops reports
        ca access cluster eligibility homes.states homes.placement homes.preflight homes scheduler ipam certificates
        operations allocator
        orchestrator.model orchestrator.readiness.guess orchestrator.readiness orchestrator.supervision
        orchestrator.moves orchestrator.update orchestrator.rollout orchestrator.modes orchestrator
        dispatcher nodecalls logbroker
        volumes.tracking volumes.leases volumes.handover volumes.copies volumes.moves volumes.backups volumes.commands
        volumes recovery
        findings controllers problems alerts control metrics
        migrations leader process __main__
    """.split(),  # noqa: SIM905
    "flota.overlay": """
        errors addresses kernel desired
        dns firewall wireguard wan vxlan tasks load_balancing policy ingress reconciliation
        probing.packets probing.echo probing.liveness probing.data_path probing.diagnostics probing
        task_lifecycle network dns_standby
    """.split(),  # noqa: SIM905
    "flota.worker": """
        files labels metrics engine_events agent logs images.config
        runtime.security.capabilities runtime.container runtime.configuration.limits runtime.machine
        runtime.filesystem.mounts runtime.execution.processes runtime.filesystem.network_shares
        runtime.security.user_namespace
        images disk.sizes volumes.users volumes.copy_up volumes.driver_mounts volumes.record volumes.storage_markers
        volumes.identities volumes.histories
        volumes.filling volumes.import_records volumes.origins volumes.pruning
        volumes.transfer.system volumes.transfer.tree volumes.transfer.attributes volumes.unreadable_files
        volumes.failure_marks volumes.write_errors volumes.store volumes.leases volumes.project_folders
        runtime kept_files runtime.container_mounts runtime.create runtime.workspace runtime.runtime
        volumes tasks disk restore_tests building calls standalone
        host cluster local_api process __main__
    """.split(),  # noqa: SIM905
}

# Programs of other packages that a package starts as child processes. An import check cannot see these dependencies.
STARTS = {
    "flota.admin": {"flota.worker"},
    "flota.cli": {"flota.lab", "flota.node", "flota.simulation"},
    "flota.lab": {"flota.cli", "flota.node"},
    "flota.manager": {"flota.checkout"},
}


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all statements, at any depth. This skips expressions, so it is much faster than ast.walk."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)


@functools.cache
def all_imports_of(file: Path) -> set[str]:
    """Every module a file imports, also within functions."""
    found: set[str] = set()
    for node in statements(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{file}: imports are absolute"
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
    return found


def imports_of(file: Path) -> set[str]:
    """Every flota module a file imports."""
    return {name for name in all_imports_of(file) if name.split(".")[0] == "flota"}


def test_every_package_is_in_may_import_and_in_the_architecture_page() -> None:
    assert set(FOLDERS) == set(MAY_IMPORT)
    table = (ROOT / "docs/architecture.md").read_text()
    for package in MAY_IMPORT:
        assert f"`{package}`" in table


def test_every_imported_library_is_a_declared_dependency() -> None:
    """A library that only another one requires can disappear with that one's next release."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    declared = {canonicalize_name(Requirement(line).name) for line in project["dependencies"]}
    available = {"flota", *sys.stdlib_module_names}
    for name, distributions in packages_distributions().items():
        if declared.intersection(map(canonicalize_name, distributions)):
            available.add(name)
    undeclared = {
        (module, name)
        for module, file in modules().items()
        if not module.startswith("flota.stacks.examples")
        for name in all_imports_of(file)
        if name.split(".")[0] not in available
        # This program gets its library from rattler.txt, for the moment that it runs.
        and (module, name.split(".")[0]) != ("flota.admin.packaging.interpreter", "rattler")
    }
    assert sorted(undeclared) == []


@pytest.mark.parametrize("package", sorted(MAY_IMPORT))
def test_imports_point_down(package: str) -> None:
    wrong = [
        f"{file.relative_to(ROOT)} imports {module}"
        for file in sorted((ROOT / FOLDERS[package]).rglob("*.py"))
        for module in sorted(imports_of(file))
        if package_of(module) not in MAY_IMPORT[package] | {package} | ALSO.get(str(file.relative_to(ROOT)), set())
    ]
    assert wrong == []


@pytest.mark.parametrize("package", sorted(LAYERS))
def test_imports_inside_a_package_follow_the_order_of_its_folders(package: str) -> None:
    def layer(module: str) -> int:
        entries = [entry for entry in LAYERS[package] if f"{module}.".startswith(f"{package}.{entry}.")]
        assert entries, f"{module} has no entry in LAYERS"
        return LAYERS[package].index(max(entries, key=len))

    wrong = [
        f"{module} imports {imported}"
        for module, file in modules().items()
        if module.startswith(f"{package}.")
        for imported in sorted(imports_of(file))
        if package_of(imported) == package and layer(imported) > layer(module)
    ]
    assert wrong == []


def test_packages_start_only_the_listed_programs_of_other_packages() -> None:
    started: dict[str, set[str]] = {}
    for module, file in modules().items():
        for program in re.findall(r'"-m",\s+"(flota\.[\w.]+)"', file.read_text()):
            if package_of(program) != package_of(module):
                started.setdefault(package_of(module), set()).add(package_of(program))
    assert started == STARTS


def test_there_are_no_import_cycles() -> None:
    """Imports within functions and under TYPE_CHECKING count too."""
    files = modules()
    graph = {
        module: {name if name in files else name.rpartition(".")[0] for name in imports_of(file)} - {module}
        for module, file in files.items()
    }
    graphlib.TopologicalSorter(graph).prepare()


@pytest.mark.parametrize("package", ["flota.base", "flota.client", "flota.manager", "flota.admin", "flota.dashboard"])
def test_the_folders_of_a_package_import_each_other_in_no_cycle(package: str) -> None:
    graph: dict[str, set[str]] = {}
    for module, file in modules().items():
        if module.startswith(f"{package}."):
            folder = module.split(".")[2]
            imported = {name.split(".")[2] for name in imports_of(file) if package_of(name) == package}
            graph.setdefault(folder, set()).update(imported - {folder})
    graphlib.TopologicalSorter(graph).prepare()


def test_proto_has_only_schemas_and_generated_code() -> None:
    assert [file.name for file in (ROOT / "proto").rglob("*.py") if "_pb2" not in file.name] == ["__init__.py"]


def test_tests_do_not_import_benchmarks() -> None:
    """Benchmarks use the tests' support modules, so code that both need belongs in tests/."""
    imports = re.compile(r"^ *(from|import) bench\b", re.MULTILINE)
    assert [file for file in (ROOT / "tests").rglob("*.py") if imports.search(file.read_text())] == []


def test_the_clients_own_modules_do_not_import_its_folder_of_stacks() -> None:
    imported = {module for file in FOLDERS["flota.client"].glob("*.py") for module in imports_of(file)}
    assert [module for module in imported if module.startswith("flota.client.stacks")] == []


def test_the_client_does_not_print() -> None:
    words = re.compile(r"\bprint\(|\bimport click\b|\bsys\.std(out|err)\b")
    assert [file.name for file in FOLDERS["flota.client"].rglob("*.py") if words.search(file.read_text())] == []


def test_only_rpc_builds_channels_and_credentials() -> None:
    words = ("insecure_channel(", "secure_channel(", "ssl_channel_credentials(", "ssl_server_credentials(")
    wrong = [
        str(file.relative_to(ROOT))
        for package, folder in FOLDERS.items()
        if package not in ("flota.rpc", "flota.v1")
        for file in (ROOT / folder).rglob("*.py")
        if any(word in file.read_text() for word in words)
    ]
    assert wrong == []


def test_the_unit_tests_mirror_the_packages() -> None:
    """`make quick` finds a package's tests by its path. Tests of the whole repository are at the top."""
    unit = ROOT / "tests/unit"
    folders = {file.parent.relative_to(unit) for file in unit.rglob("test_*.py")} - {Path("runner"), Path("storm")}
    assert sorted(str(folder) for folder in folders if not (ROOT / "flota" / folder / "__init__.py").exists()) == []


def test_readers_of_rollouts_do_not_interpret_the_state_of_an_update() -> None:
    packages = (
        "flota/admin flota/cli flota/client flota/dashboard flota/docker_api flota/specs/services flota/terminal "
        "manager/controllers/stacks manager/controllers/notifications manager/controllers/git_sync manager/problems"
    )
    readers = {file for package in packages.split() for file in (ROOT / package).rglob("*.py")}
    readers.add(ROOT / "manager/orchestrator/rollout/dependencies.py")
    # This one only prints the status.
    readers.remove(ROOT / "flota/cli/output/pretty_service.py")
    assert [file for file in readers if "UpdateStatus.STATE_" in file.read_text()] == []


# The modules that may use a stored flag of a task's life cycle, besides the classification (specs/rollout/lifecycle.py)
# and the monitor time (monitoring.py). They carry out the flag's transitions. All other code matches on a Phase.
_REPLACING = "tasks slots restart relocation replacement update.batch"
LIFECYCLE_FLAGS = {
    "status.unready": "",
    "served_ports_closed": "",
    "container.unhealthy": "rollout.status",
    "unhealthy_at_on_node": "task_status",
    "recovered_at": "task_status loop",
    "interrupted": "tasks update.batch streams.one_off",
    "proven": "slots restart update.updater update.verdicts rollout.slots stacks.members docker_api.progress "
    "operations.services.rollback_targets",
    "failed_move": "slots first_move loop rollout.drains",
    "on_trial": f"{_REPLACING} loop update.progress rollout.canary lost_nodes.returned scheduler.flapping "
    "scheduler.replacement_fit",
    "standby": f"{_REPLACING} loop disruption update.verdicts services.service_tasks scheduler.flapping "
    "scheduler.replacement_fit",
}


def test_only_the_life_cycle_uses_the_flags_of_a_task() -> None:
    # Workers produce the reports, and task_states.py defines which tasks get traffic.
    exempt = (
        "flota.worker",
        "flota.specs.task_states",
        "flota.specs.rollout.lifecycle",
        "flota.specs.rollout.monitoring",
    )
    uses = re.compile(
        rf"(?<!update)(?<!Task)\.({'|'.join(LIFECYCLE_FLAGS)})\b|\b(status\.unready|container\.unhealthy)\b"
    )
    wrong = set()
    for module, file in modules().items():
        name = re.sub(
            r"^flota\.(manager\.(orchestrator\.(model\.|supervision\.|moves\.)?|controllers\.|reports\.)?|specs\.|cli\.)?",
            "",
            module,
        )
        flags = () if module.startswith(exempt) else map("".join, uses.findall(file.read_text()))
        wrong |= {f"{module} uses {flag}" for flag in flags if name not in LIFECYCLE_FLAGS[flag].split()}
    assert sorted(wrong) == []


def test_the_orchestrator_uses_the_guess_of_ports_through_one_module() -> None:
    guess = "flota.manager.orchestrator.readiness.guess"
    users = {module for module, file in modules().items() if any(name.startswith(guess) for name in imports_of(file))}
    assert {module for module in users if not module.startswith(guess)} == {
        "flota.manager.orchestrator.readiness.task_ports"
    }


def test_one_module_defines_each_rule_of_the_life_cycle() -> None:
    rules = {
        r"def _?is_wanted\(task": {"task_states.py"},
        # A task in the state RUNNING may be unhealthy or on trial. Only its worker knows more than `classify`.
        r"def serves\(task|state == \w+\.desired_state ==|desired_state == \w+\.status\.state": {
            "cluster_components.py"
        },
        r"[<>]=? CRASH_LOOP_FAILURES|restarts\.short_runs\)? [<>]": {"monitoring.py"},
        # The size of the first batch, of a rebalance's plan, and of a shortfall that raises no alert.
        r"(plan|Plan\.of\(\w+\))\.parallelism": {"disruption.py", "progress.py", "loop.py", "services.py"},
    }
    sources = [(file.name, file.read_text()) for file in modules().values()]
    for pattern, owners in rules.items():
        assert {name for name, source in sources if re.search(pattern, source)} <= owners


# The questions that a part of the scheduler's filters answers, and the modules that ask them.
PLACEMENT_QUESTIONS = {
    "which nodes get a task of a global service": "rollout/slots rollout/status services/task_images reboots/checks "
    "modes/global_services modes/jobs supervision/disruption update/stalls access/quotas",
    "whether a task must leave its node": "services/service_tasks model/task_version lost_nodes/returned "
    "scheduler/slot_reservations findings/data findings/nodes moves/decide moves/loop",
    "which nodes may keep a service's images": "images/replicator images/access images/service_copies update/prefetch "
    "stacks/build_architectures images/grants controllers/job_images admission/lost_images",
    "which nodes may keep a service's data": "placement/homes placement/common_homes "
    "placement/bind_homes placement/bind_placement placement/external_volumes control/one_offs",
    "whose firewall or forwarding a service depends on": "findings/firewalls findings/settings",
}


def test_only_the_scheduler_says_whether_a_service_may_run_on_a_node() -> None:
    """All other code asks eligibility/eligibility.py."""
    parts = {f"flota.specs.constraints.{name}" for name in ("placement_selects", "constraints_hold", "is_admitted")}
    users = {f"{file.parent.name}/{file.stem}" for file in modules().values() if parts & imports_of(file)}
    assert users == {"eligibility/filters", *" ".join(PLACEMENT_QUESTIONS.values()).split()}


@pytest.mark.parametrize(
    "module", ["flota.reverse_proxy.log_writer", "flota.worker.runtime.execution.watchdog_program"]
)
def test_programs_that_run_without_site_packages_import_only_the_standard_library(module: str) -> None:
    assert {name.split(".")[0] for name in all_imports_of(modules()[module])} <= sys.stdlib_module_names
