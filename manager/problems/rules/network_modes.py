"""The problem of a service that runs without the network mode that its Compose file asks for."""

from flota.manager.problems.model import WARNING, Code, Findings, View, each_service
from flota.specs.networks.shared_mode import LABEL, REMEDY, consequence
from flota.v1.objects_pb2 import Service

IGNORED = Code(
    "network-mode-ignored",
    "deploy",
    WARNING,
    meaning="A service has `network_mode: service:…` or `container:…`, which has no effect. "
    "Its traffic does not pass through the other container, such as a VPN, and they do not share `localhost`.",
    remedy="Run both programs in one service, or remove the key. Then deploy the stack again.",
)


@each_service
def ignored_network_mode(view: View, service: Service) -> Findings:
    if mode := service.spec.annotations.labels.get(LABEL):
        name = service.spec.annotations.name
        fix = f"{REMEDY}; to stop its traffic now: flota service stop {name}"
        if not service.spec.stopped:
            yield IGNORED.problem(service, f"service {name}: {consequence(mode)}", fix)
