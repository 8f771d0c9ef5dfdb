"""Wraps the checks of `flota.specs` to raise RPC errors: InvalidArgument, or Unsupported for a missing feature."""

from collections.abc import Callable
from functools import wraps

from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.errors import NotSupported, SpecError
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.networks import subnets
from flota.specs.rules import cluster, container, files, images, names, network, service
from flota.specs.services.schedules import misread_schedule
from flota.specs.services.secret_variables import UNEXPANDED, find_secret, secrets_in_commands
from flota.v1.specs_pb2 import ServiceSpec


def _refusing[**P](check: Callable[P, None]) -> Callable[P, None]:
    @wraps(check)
    def checked(*arguments: P.args, **options: P.kwargs) -> None:
        try:
            check(*arguments, **options)
        except NotSupported as error:
            raise Unsupported(diagnostic_of(error)) from None
        except SpecError as error:
            raise InvalidArgument(diagnostic_of(error)) from None

    return checked


check_annotations = _refusing(names.check_annotations)
check_cluster_spec = _refusing(cluster.check_cluster_spec)
check_container = _refusing(container.check_container)
check_file_head = _refusing(files.check_file_head)
check_file_spec = _refusing(files.check_file_spec)
check_files = _refusing(container.check_files)
check_image = _refusing(images.check_image)
check_network = _refusing(network.check_network)
check_pools = _refusing(subnets.check_pools)
check_service = _refusing(service.check_service)


def check_not_misread(spec: ServiceSpec, before: ServiceSpec) -> None:
    """Raise InvalidArgument for a new value that is valid, but would not do what it says."""
    if spec.schedule.cron != before.schedule.cron and (why := misread_schedule(spec.schedule)):
        raise InvalidArgument(why)
    # The reference itself would be the password. One that names no secret may be a program's own template.
    for target in sorted(secrets_in_commands(spec) - secrets_in_commands(before)):
        if find_secret(spec.task.container, target) is not None:
            raise InvalidArgument(f"secret {target}: {UNEXPANDED}")
