"""Deploys the test projects until their tasks run. busybox replaces their images, which are unavailable."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from flota.stacks.compose.writing import any_to_yaml
from flota.stacks.translation.stack import translate
from tests.unit.stacks.projects import CASES, FILES, Case

JOBS = ("replicated-job", "global-job")
# Keys that refer to machines, images or programs that a lab does not have.
_ELSEWHERE = (
    *("entrypoint", "healthcheck", "user", "group_add", "volumes", "dns", "platform", "logging", "devices"),
    *("memswap_limit", "mem_swappiness", "ulimits", "oom_score_adj", "sysctls", "gpus", "runtime"),
)
# Two services of "extends" publish the same port. "everything-ignored" has keys that a new service is refused.
DEPLOYABLE = [case for case in CASES if case.name not in ("extends", "everything-ignored")]


def portable(service: Any, max_replicas: int) -> Any:
    """Return the overrides that let a service run in a lab."""
    deploy = service.get("deploy", {})
    job = deploy.get("mode") in JOBS
    return {
        "image": "busybox:latest",
        "command": '!override ["true"]' if job else '!override [sleep, "1000000"]',
        "stop_grace_period": "0s",
        **{key: "!reset null" for key in _ELSEWHERE if key in service},
        "deploy": {key: "!reset null" for key in ("placement", "resources") if key in deploy}
        | ({} if job else {"update_config": "!override {monitor: 0s}"})
        | ({"replicas": max_replicas} if int(deploy.get("replicas", 1)) > max_replicas else {}),
    }


def override(case: Case, max_replicas: int) -> str:
    """Return an override file for a case. The YAML tags are not data, so they are unquoted by hand."""
    services = {name: portable(service, max_replicas) for name, service in case.load().tree["services"].items()}
    text = any_to_yaml({"services": services})
    for tag in ("!reset null", "!override"):
        text = text.replace(f'"{tag}', tag).replace(f"'{tag}", tag)
    return "".join(
        line.rstrip("'\"").replace('\\"', '"') + "\n" if "!override" in line or "!reset" in line else line + "\n"
        for line in text.splitlines()
    )


def deploy_and_remove(flota: Callable[..., str], case: Case, folder: Path, max_replicas: int = 1000) -> None:
    """Deploy a case, check its replicas, and remove it."""
    name = f"t-{case.name}"
    made = []
    for kind, resource in translate(case.load(), name).external:
        flota(kind, "create", *([resource, __file__] if kind != "network" else [resource]))
        made.append((kind, resource))
    over, env = folder / f"{case.name}.yml", folder / f"{case.name}.env"
    over.write_text(override(case, max_replicas))
    env.write_text("".join(f"{key}={value}\n" for key, value in case.environment.items()))
    files = [part for file in case.files for part in ("-c", str(FILES / file))]
    flags = [*files, "-c", str(over), "--env-file", str(env), *(f"--profile={each}" for each in case.profiles)]
    flota("stack", "deploy", "--timeout", "60s", "--resolve-image", "never", *flags, name)
    form = "{{.Name}} {{.Mode}} {{.Replicas}}"
    for line in flota("stack", "services", "--filter", "mode=replicated", "--format", form, name).splitlines():
        running, _, wanted = line.split()[2].partition("/")
        assert running == wanted, line
    flota("stack", "rm", name)
    for kind, resource in made:
        flota(kind, "rm", resource)
