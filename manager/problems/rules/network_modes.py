"""The problem of a service that runs without the network mode that its Compose file asks for."""

import asyncio

from flota.manager.operations.admission.network_modes import may_lose_networks
from flota.manager.problems.model import (
    ADVICE,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    View,
    each,
    each_service,
    whole_swarm,
)
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.networks.shared_mode import LABEL, REMEDY, consequence
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StoredRevision

IGNORED = Code(
    "network-mode-ignored",
    "deploy",
    WARNING,
    meaning="A service has `network_mode: service:…` or `container:…`, which has no effect. Its traffic does not pass "
    "through the other container, such as a VPN, and they do not share `localhost`. The code also appears as advice "
    "if release 0.3.0 ignored a service's `network_mode: none`, which the next deploy or commit will apply.",
    remedy="Run both programs in one service, or remove the key. Then deploy the stack again.",
)


@each_service
def ignored_network_mode(view: View, service: Service) -> Findings:
    if mode := service.spec.annotations.labels.get(LABEL):
        name = service.spec.annotations.name
        fix = f"{REMEDY}; to stop its traffic now: " + offer(f"flota service stop {shell_words(name)}")
        if not service.spec.stopped:
            yield IGNORED.problem(service, f"service {name}: {consequence(mode)}", fix)


@whole_swarm("stack_revision")
async def pending_network_mode(view: View) -> AsyncFindings:
    newest: dict[str, StoredRevision] = {}
    async for revision in each(list(view.store.stack_revisions)):
        if revision.number >= newest.get(revision.stack, revision).number:
            newest[revision.stack] = revision
    if not newest:
        return
    stacks = [(stored, view.store.followed_stacks.by_name(name)) for name, stored in newest.items()]
    names = await asyncio.to_thread(lambda: [name for stack in stacks for name in may_lose_networks(*stack)])
    for service in filter(None, map(view.store.services.by_name, names)):
        text = (
            f"service {service.spec.annotations.name} was deployed by a release that ignored network_mode: "
            "if it has network_mode: none, the next deploy or commit removes its networks and ports"
        )
        fix = "remove network_mode: none if the service needs a network, then deploy its stack"
        yield IGNORED.problem(service, text, fix, part="none", severity=ADVICE)
