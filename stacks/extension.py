"""`x-flota:` of a service: options that Compose lacks. Docker's tools ignore the key.

Converts the key to a spec, and back.
"""

from __future__ import annotations

from typing import Any, Final

from flota.specs.defaults import PARALLELISM
from flota.specs.errors import BadValue
from flota.specs.rollout import settings as release_settings
from flota.specs.rollout.values import set_values, syntax_of, texts_of
from flota.specs.syntax.lost_after import lost_after_text, parse_lost_after
from flota.specs.syntax.routes import parse_route, route_text
from flota.specs.syntax.traefik import routes_of_labels
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration
from flota.specs.volumes.backup_syntax import plan_of, plan_tree
from flota.specs.words import word, words
from flota.stacks.compose.tree import Map, Spot
from flota.v1.schedules_pb2 import Schedule
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Balance, ConfigChange, HealthConfig, PlacementStrategy, RebalancePolicy

EXTENSION = "x-flota"
_PHASES: Final = ("update", "rollback")
# Among `routes`: also those of the labels for Traefik.
LABELS = "@labels"


def set_extension(spec: ServiceSpec, service: Map, spot: Spot) -> None:
    """Apply a service's `x-flota:` to `spec`; `spec` has its mode and health check. Raises ComposeError."""
    deploy: Map = service.get("deploy", Map(spot.place))
    if EXTENSION in deploy:
        spot.of(service, "deploy").of(deploy, EXTENSION).fail("it belongs into the service, beside deploy:")
    said: Map = service.get(EXTENSION, Map(spot.place))
    here = spot.of(service, EXTENSION)
    spec.stopped = said.get("stopped", False)
    for index, text in enumerate(said.get("routes", ())):
        try:
            spec.routes.extend([] if text == LABELS else [parse_route(text)])
        except BadValue as error:
            raise here.of(said, "routes").of(said["routes"], index).bad(error) from None
    _set_schedule(spec, said)
    for index, entry in enumerate(said.get("backups", ())):
        try:
            spec.backups.append(plan_of(((key, str(value)) for key, value in entry.items()), entry["to"]))
        except BadValue as error:
            raise here.of(said, "backups").of(said["backups"], index).bad(error) from None
    spec.muted = not said.get("notify", True)
    given = (each for each in release_settings.SETTINGS if each.name in said)
    set_values(spec, {each.name: syntax_of(each).parse(str(said[each.name])) for each in given})
    if said.get("follow_image", "follow_image_every" in said):
        spec.follow_image.SetInParent()
        if "follow_image_every" in said:
            spec.follow_image.every.CopyFrom(duration_message(parse_duration(said["follow_image_every"])))
    if "sleep_after" in said:
        spec.sleep_after.CopyFrom(duration_message(parse_duration(said["sleep_after"])))
    for phase in _PHASES:
        if f"{phase}_deadline" in said:
            if spec.WhichOneof("mode") in ("replicated_job", "global_job"):
                here.of(said, f"{phase}_deadline").fail("a job has no updates: a change begins a new run of it")
            if not spec.HasField(phase):
                getattr(spec, phase).parallelism = PARALLELISM
            getattr(spec, phase).deadline.CopyFrom(duration_message(parse_duration(said[f"{phase}_deadline"])))
    if (lost_after := parse_lost_after(said.get("lost_after", ""))) is not None:
        spec.lost_after.CopyFrom(lost_after)
    if "rebalance" in said:
        spec.rebalance = words(RebalancePolicy)[said["rebalance"]]
    if "on_config_change" in said:
        spec.task.container.on_config_change = words(ConfigChange)[said["on_config_change"]]
    if "balance" in said:
        spec.balance = words(Balance)[said["balance"]]
    if "strategy" in said:
        spec.task.placement.strategy = words(PlacementStrategy)[said["strategy"]]
    if said.get("health_action") == "unready":
        if list(spec.task.container.healthcheck.test) == ["NONE"]:
            here.of(said, "health_action").fail("the service has no health check")
        spec.task.container.healthcheck.action = HealthConfig.ACTION_UNREADY
    if "max_concurrent" in said:
        if spec.WhichOneof("mode") != "replicated_job":
            here.of(said, "max_concurrent").fail("it is about deploy.mode: replicated-job")
        spec.replicated_job.max_concurrent = said["max_concurrent"]


def _set_schedule(spec: ServiceSpec, said: Map) -> None:
    if "schedule" in said:
        spec.schedule.cron = said["schedule"]
    if "time_zone" in said:
        spec.schedule.time_zone = said["time_zone"]
    if "overlap" in said:
        spec.schedule.overlap = words(Schedule.Overlap)[said["overlap"]]
    if limit := parse_duration(said.get("time_limit", "0")):
        spec.schedule.time_limit.CopyFrom(duration_message(limit))
    if "catch_up" in said:
        spec.schedule.catch_up.CopyFrom(duration_message(parse_duration(said["catch_up"])))


def _schedule_tree(schedule: Schedule) -> dict[str, str]:
    tree = {"schedule": schedule.cron, "time_zone": schedule.time_zone}
    tree["overlap"] = word(Schedule.Overlap, schedule.overlap) if schedule.overlap else ""
    for key, duration in (("time_limit", schedule.time_limit), ("catch_up", schedule.catch_up)):
        tree[key] = format_duration(nanoseconds_of(duration)) if duration.ByteSize() else ""
    return {key: text for key, text in tree.items() if text}


def extension_tree(spec: ServiceSpec) -> dict[str, Any]:
    """The `x-flota:` of a spec: empty when everything is the default."""
    tree: dict[str, Any] = _schedule_tree(spec.schedule)
    if spec.rebalance:
        tree["rebalance"] = word(RebalancePolicy, spec.rebalance)
    if spec.task.container.on_config_change:
        tree["on_config_change"] = word(ConfigChange, spec.task.container.on_config_change)
    if spec.balance:
        tree["balance"] = word(Balance, spec.balance)
    if spec.task.placement.strategy:
        tree["strategy"] = word(PlacementStrategy, spec.task.placement.strategy)
    if spec.task.container.healthcheck.action:
        tree["health_action"] = word(HealthConfig.Action, spec.task.container.healthcheck.action)
    job = spec.replicated_job
    if job.max_concurrent and job.max_concurrent != job.total_completions:
        tree["max_concurrent"] = job.max_concurrent
    tree |= {setting.name: text for setting, text in texts_of(spec)}
    if spec.HasField("follow_image"):
        tree["follow_image"] = True
        if spec.follow_image.HasField("every"):
            tree["follow_image_every"] = format_duration(nanoseconds_of(spec.follow_image.every))
    if spec.HasField("sleep_after"):
        tree["sleep_after"] = format_duration(nanoseconds_of(spec.sleep_after))
    for phase in _PHASES:
        if getattr(spec, phase).HasField("deadline"):
            tree[f"{phase}_deadline"] = format_duration(nanoseconds_of(getattr(spec, phase).deadline))
    if spec.lost_after.ByteSize():
        tree["lost_after"] = lost_after_text(spec.lost_after)
    if spec.backups:
        tree["backups"] = [plan_tree(plan) for plan in spec.backups]
    if spec.muted:
        tree["notify"] = False
    if spec.stopped:
        tree["stopped"] = True
    own = [route_text(route) for route in spec.routes if not route.HasField("router")]
    if len(own) < len(spec.routes):
        # The labels make the others again.
        tree |= {"routes": [*own, LABELS]} if own else {}
    elif own:
        tree["routes"] = own
    elif routes_of_labels(spec).routes:
        tree["routes"] = []
    return tree
