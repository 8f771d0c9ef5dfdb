"""Problems of automation that acts for a user, after that user was removed or has lost a required right.

This covers schedules, followed stacks and images, webhooks and notifiers.
"""

from flota.manager.access import delegations
from flota.manager.access.delegations import Delegation
from flota.manager.operations.swarm.notifiers import former_admin
from flota.manager.problems.model import WARNING, AsyncFindings, Code, Findings, Subject, View, each, whole_swarm
from flota.specs.access.delegations import SCHEDULE, WEBHOOK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer
from flota.v1.objects_pb2 import Service

OWNER_LOST = Code(
    "owner-lost",
    "swarm",
    WARNING,
    meaning="A schedule, followed stack, followed image or webhook no longer runs, because its owner was removed or "
    "has lost a right that it needs. The problem is also listed for a notifier whose admin was removed under release "
    "0.2.0.",
    remedy="Give the [owner](roles.md#owners) the right back, or run `flota user transfer OWNER USER`. Create a "
    "webhook or a notifier again.",
)


@whole_swarm("cluster", "service", "followed_stack", "config")
async def lost_owners(view: View) -> AsyncFindings:
    found = [*delegations.of_stacks(view.store), *delegations.of_webhooks(view.store)]
    async for service in each(view.store.services):
        if not service.spec.stopped:
            found += delegations.of_service(service)
    async for delegation in each(one for one in found if one.owner.user):
        if reason := delegations.refusal(view.store.trial(), delegation, delegation.owner):
            text = f"the {delegation} does not run: {reason}"
            yield OWNER_LOST.problem(_subject(delegation), text, _fix(delegation), part=delegation.kind)


def _subject(delegation: Delegation) -> Service | Subject:
    target = delegation.target
    return target if isinstance(target, Service) else Subject("stack", target.name, target.id, target.name)


def _fix(delegation: Delegation) -> Wording:
    if delegation.kind == SCHEDULE:
        return offer(f"flota service update --force {shell_words(delegation.name)}")
    if delegation.kind == WEBHOOK:
        return f"create the webhook again, on the dashboard's page of {delegation.name}"
    return f"flota user transfer {shell_words(delegation.owner.user)} USER"


@whole_swarm("cluster", "notifier")
def notifiers_of_former_admins(view: View) -> Findings:
    for notifier in view.store.notifiers:
        if user := former_admin(view.store.trial(), notifier):
            text = f"notifier {notifier.name} sends nothing: user {user}, who added it, was removed or is no admin"
            fix = f"flota notify rm {shell_words(notifier.name)} && flota notify add URL"
            problem = OWNER_LOST.problem(Subject("notifier", notifier.name, notifier.id), text, fix)
            problem.admin_only = True
            yield problem
