"""Validation of a service's lifecycle hooks."""

from flota.specs.errors import SpecError, check_each, within
from flota.specs.rules.container import check_secrets_of_variable, check_variable
from flota.specs.rules.images import check_image
from flota.specs.services.hooks import HOOKS, local_volumes, runs_service_steps_in_task
from flota.specs.services.replicas import max_replicas
from flota.specs.services.secret_variables import secrets_in
from flota.v1.specs_pb2 import ContainerSpec, Hook, ServiceSpec

MAX_HOOKS = 32


def check_hooks(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    container = spec.task.container
    for kind in HOOKS:
        hooks = getattr(container, kind)
        with within("task", "container", kind):
            if len(hooks) > MAX_HOOKS:
                raise SpecError.of("", f"number of {kind} hooks", len(hooks), f"at most {MAX_HOOKS} are allowed")
            for index, hook in enumerate(hooks):
                with within(index):
                    _check_hook(kind, hook, container)
    if runs_service_steps_in_task(spec) and not _has_one_task(spec):
        volumes = local_volumes(spec)
        why = f"volume {volumes[0].source} differs from node to node" if volumes else "it is a job"
        raise SpecError(
            ("task", "container", "pre_start"),
            f"a step of pre_start cannot run once for several tasks of this service, because {why}: "
            "set per_replica: true, or use a release command or another service",
        )


def _has_one_task(spec: ServiceSpec) -> bool:
    if spec.HasField("replicated_job"):
        return spec.replicated_job.total_completions <= 1
    return not spec.HasField("global") and not spec.HasField("global_job") and max_replicas(spec) <= 1


def _check_hook(kind: str, hook: Hook, container: ContainerSpec) -> None:
    is_step = kind == "pre_start"
    if not is_step and (hook.image or hook.per_replica):
        raise SpecError("", f"a {kind} hook runs in the service's container: only pre_start has image and per_replica")
    if not hook.image and not (hook.command and hook.command[0]):
        raise SpecError("command", f"a {kind} hook needs a command{' or an image' * is_step}")
    if hook.image:
        with within("image"):
            check_image(hook.image)
    if any("\0" in text for text in (*hook.command, hook.user, hook.dir)):
        raise SpecError("", f"a {kind} hook cannot contain a NUL character")
    if hook.dir and not hook.dir.startswith("/"):
        raise SpecError.of("dir", "working directory", hook.dir, "an absolute path is needed")
    check_each("env", hook.env, lambda variable: check_variable(variable, is_template=is_step))
    if is_step:
        check_each("env", hook.env, lambda variable: check_secrets_of_variable(container, variable))
    elif name := next((one.partition("=")[0] for one in hook.env if secrets_in(one.partition("=")[2])), ""):
        raise SpecError.of("env", f"variable of a {kind} hook", name, "only the service's own variables take secrets")
