"""The specs that flags of `service create` and `service update` produce."""

import os
from typing import Any

from flota.cli.arguments.environment import read_environment
from flota.cli.commands.service_create import create
from flota.cli.commands.service_update import update
from flota.cli.service.flags import changed_spec, spec_of_flags
from flota.cli.service.lists import Warn
from flota.v1.specs_pb2 import ServiceSpec


def created(*argv: str, warn: Warn = print) -> ServiceSpec:
    """The spec of `service create ARGV busybox`."""
    flags = create.make_context("create", [*argv, "busybox"]).params
    image, arguments = flags.pop("image"), flags.pop("arguments")
    flags["env"] = read_environment(flags["env_file"], flags["env"], os.environ)
    return spec_of_flags(image, arguments, flags, warn)


def updated(before: ServiceSpec, *argv: str, networks: dict[str, str] | None = None, warn: Warn = print) -> ServiceSpec:
    """The spec after `service update ARGV web`."""
    flags: dict[str, Any] = update.make_context("update", [*argv, "web"]).params
    return changed_spec(before, flags, networks or {}, warn)
