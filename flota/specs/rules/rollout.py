"""Validation of release commands, canaries and autoscaling."""

import math

from flota.specs.defaults import mode_of
from flota.specs.errors import SpecError
from flota.specs.images.image_references import ImageReference
from flota.specs.limits import MAX_TASKS
from flota.specs.messages.diagnostics import Wording, setting
from flota.specs.messages.enum_names import check_word
from flota.specs.networks.network_options import keeps_address
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME
from flota.specs.rules.names import check_duration
from flota.specs.services.replicas import cpu_base
from flota.specs.syntax.rollout import percent_text, steps_text
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.writers import is_only_writer, written_alone
from flota.v1.releases_pb2 import CanaryConfig
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import OnLoss, PortConfig

_MAX_STEPS = 20


def check_release(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    release = spec.release
    if not release.ByteSize():
        return
    if not release.command:
        raise SpecError("release.timeout", "a release timeout needs a release command")
    shown = " ".join(release.command)
    if mode_of(spec) not in ("replicated", "global"):
        raise SpecError.of("release.command", "release command", shown, "a job has no updates")
    if "\0" in shown:
        raise SpecError.of("release.command", "release command", shown, "it cannot contain a NUL character")
    check_duration("release.timeout", "release timeout", release.timeout)
    if release.HasField("timeout") and (limit := nanoseconds_of(release.timeout)) < NANO:
        raise SpecError.of("release.timeout", "release timeout", format_duration(limit), "at least 1s is needed")


def check_canary(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    canary = spec.canary
    if not canary.ByteSize():
        return
    if not canary.steps:
        raise SpecError(
            "canary.steps",
            "the settings of a canary need its steps, " + setting("such as --canary 10%:2m", "in x-flota.canary"),
        )
    for step in canary.steps:
        check_duration("canary.steps", "time of a canary's step", step.duration)
    if allowed := _steps_error(canary) or _canary_error(spec):
        raise SpecError.of("canary.steps", "canary", steps_text(canary.steps[: _MAX_STEPS + 1]), allowed)
    check_word("canary.too_few", "action after too few requests", canary.too_few, CanaryConfig.TooFew)
    if not 0 <= canary.max_errors <= 100:
        shown = percent_text(canary.max_errors)
        raise SpecError.of("canary.max_errors", "canary max errors", shown, "allowed is 0% to 100%")
    if canary.max_latency and not 1 <= canary.max_latency < math.inf:
        allowed = "a factor of at least 1 is needed, or 0 for any latency"
        raise SpecError.of("canary.max_latency", "canary max latency", canary.max_latency, allowed)


def _steps_error(canary: CanaryConfig) -> str:
    shares = [step.percent for step in canary.steps]
    if len(shares) > _MAX_STEPS:
        return f"at most {_MAX_STEPS} steps are allowed"
    if not all(1 <= share <= 99 for share in shares):
        return "a step has 1% to 99%"
    if shares != sorted(shares):
        return "a step cannot have a smaller share than the one before"
    is_short = any(step.HasField("duration") and nanoseconds_of(step.duration) < NANO for step in canary.steps)
    return "a step takes at least 1s" if is_short else ""


def _canary_error(spec: ServiceSpec) -> str:
    """Return why the service cannot have a canary, or "" if it can."""
    if mode_of(spec) != "replicated":
        return "only replicated services have canaries"
    if not _has_requests(spec):
        return "a canary is judged by the requests through the service's HTTP routes, and it has none"
    if mounts := written_alone(spec):
        return f"a canary would write to volume {mounts[0].source} beside its only writer"
    if any(one.addresses or keeps_address(one) for one in spec.task.networks):
        return "a canary cannot run beside a task that keeps its network address"
    if any(port.publish_mode == PortConfig.PUBLISH_MODE_HOST for port in spec.endpoint.ports):
        return "a port in host mode would let clients bypass the reverse proxy and reach the canary"
    return ""


def _has_requests(spec: ServiceSpec) -> bool:
    return any(
        route.protocol not in BY_SERVER_NAME and not (route.redirect or route.auth_only) for route in spec.routes
    )


def check_autoscale(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    scale = spec.autoscale
    if not scale.ByteSize():
        return
    if not scale.max_replicas:
        raise SpecError(
            "autoscale.max_replicas",
            "replicas that follow the load need a maximum: " + setting("--replicas-max", "x-flota.replicas_max"),
        )
    allowed: Wording = ""
    if mode_of(spec) != "replicated":
        allowed = "only replicated services follow the load"
    elif not scale.min_replicas <= scale.max_replicas <= MAX_TASKS:
        allowed = f"allowed is the minimum, {scale.min_replicas or 1}, to {MAX_TASKS:,}"
    elif not (scale.target_cpu or scale.target_requests):
        allowed = "a target is needed too: " + setting(
            "--target-cpu or --target-requests", "x-flota.target_cpu or x-flota.target_requests"
        )
    elif scale.min_replicas <= 1 < scale.max_replicas and (volume := _volume_of_one(spec)):
        allowed = f"further replicas would write to volume {volume}, too; give it on-loss=empty if it is a cache"
    if allowed:
        raise SpecError.of("autoscale.max_replicas", "maximum of replicas", scale.max_replicas, allowed)
    if scale.HasField("min_replicas") and not scale.min_replicas and not spec.HasField("sleep_after"):
        raise SpecError.of(
            "autoscale.min_replicas",
            "minimum of replicas",
            0,
            "scaling to zero needs " + setting("--sleep-after", "x-flota.sleep_after"),
        )
    check_duration("autoscale.down_after", "scale down after", scale.down_after)
    _check_targets(spec)


def _volume_of_one(spec: ServiceSpec) -> str:
    """Return a local volume that all replicas would write to, or "".

    If the service has had only one replica, such a volume may hold a database that allows only one writer.
    """
    shared = (one for one in claims_of(spec).volumes.written.mounts if not is_only_writer(spec, one))
    local = (one for one in shared if not one.volume_driver.options)
    return next((one.source for one in local if one.volume_on_loss != OnLoss.ON_LOSS_EMPTY), "")


def _check_targets(spec: ServiceSpec) -> None:
    cpu, requests = spec.autoscale.target_cpu, spec.autoscale.target_requests
    if cpu and (allowed := _cpu_target_error(spec)):
        raise SpecError.of("autoscale.target_cpu", "CPU target", percent_text(cpu), allowed)
    if requests and not 0.001 <= requests < math.inf:
        raise SpecError.of("autoscale.target_requests", "target of requests", requests, "at least 0.001 is needed")
    if requests and not _has_requests(spec):
        allowed = "requests are counted at the service's HTTP routes, and it has none"
        raise SpecError.of("autoscale.target_requests", "target of requests", f"{requests:g}", allowed)


def _cpu_target_error(spec: ServiceSpec) -> Wording:
    target, limit = spec.autoscale.target_cpu, spec.task.resources.limits.nano_cpus / NANO
    if not 1 <= target < math.inf:
        return "at least 1% is needed"
    if not cpu_base(spec):
        return "a share needs a base: " + setting("--reserve-cpu or --limit-cpu", "cpus under deploy.resources")
    return "the tasks' CPU limit keeps them below it" if limit and cpu_base(spec) * target / 100 >= limit else ""


def check_follow_image(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    if not spec.HasField("follow_image"):
        return
    follow, image = spec.follow_image, spec.task.container.image
    check_duration("follow_image", "image poll interval", follow.every)
    if follow.HasField("every") and (every := nanoseconds_of(follow.every)) < NANO:
        raise SpecError.of("follow_image", "image poll interval", format_duration(every), "at least 1s is needed")
    if image.startswith("sha256:") or ("@" in image and not ImageReference.parse(image).tag):
        raise SpecError.of("follow_image", "image to follow", image, "it names no tag")
    if mode_of(spec) not in ("replicated", "global") and not spec.HasField("schedule"):
        raise SpecError.of(
            "follow_image", "image to follow", image, "a job without a schedule would run for each new one"
        )
