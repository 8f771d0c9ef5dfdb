"""Problems of the certificates of routes and of users."""

from collections.abc import Sequence

from flota.manager.clocks.clock import seconds
from flota.manager.controllers.acme.expiry import Listed, listed
from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    SWARM,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    Subject,
    View,
    each,
    each_node,
    each_service,
    utc,
    whole_swarm,
)
from flota.rpc.auth.site_certificates import Summary, warning_time, wildcard_of
from flota.specs.access.dashboard import as_service, host_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.nodes.node_names import node_name
from flota.specs.routing.reverse_proxy import retry_advice
from flota.v1.objects_pb2 import Node, Service

_USER_WARNING = 14 * 86400
_REPLACE = "flota secret create --label flota.front-door=certificate NAME FILE"

EXPIRES = Code(
    "certificate-expires",
    "certificate",
    WARNING,
    meaning="The longest-lasting certificate of a route's host expires within a quarter of its lifetime, and within "
    "21 days. For an expired certificate that no route needs, this is only advice.",
    remedy="[Store a new certificate](certificates.md#your-own-certificates). If it comes from an ACME server, "
    "`certificate-missing` says why it is not renewed.",
    delay=60,
    short_id=True,
)
INVALID = Code(
    "certificate-invalid",
    "certificate",
    CRITICAL,
    meaning="Clients of a route get a certificate that has expired or is not valid yet.",
    remedy="The same as for `certificate-expires`. If the certificate is new, check the clocks.",
    short_id=True,
)
MISSING = Code(
    "certificate-missing",
    "certificate",
    WARNING,
    meaning="The swarm cannot get or renew the certificate of a host, or HAProxy refuses a certificate. It is "
    "critical for the dashboard, which does not answer without a certificate.",
    remedy="Usually the host's DNS record does not lead to the swarm. Correct it, and run `flota route retry HOST`.",
    delay=60,
)
USER_EXPIRES = Code(
    "user-certificate-expires",
    "certificate",
    WARNING,
    meaning="A user's certificate expires within a quarter of its lifetime, and within 14 days. The user also "
    "sees this problem.",
    remedy="[Renew it](contexts.md#renewal), or invite the user again.",
    admin_only=True,
    short_id=True,
)


@whole_swarm("secret", "service", "cluster")
async def site_certificates(view: View) -> AsyncFindings:
    now, certificates = view.now, await listed(view.store, view.now)
    async for one in each(certificates):
        subject = Subject("secret", one.secret)
        if not one.needed_for:
            if one.end <= now:
                text = f"the certificate {one.secret} expired {utc(one.end)}; no route needs it"
                yield EXPIRES.problem(
                    subject, text, offer(f"flota secret rm {shell_words(one.secret)}"), severity=ADVICE
                )
            continue
        more = f" and {len(one.needed_for) - 1} more" if one.needed_for[1:] else ""
        title = f"the certificate {one.secret} for {one.needed_for[0]}{more}"
        if one.end <= now:
            yield INVALID.problem(subject, f"{title} expired {utc(one.end)}", _REPLACE)
        elif now >= warning_time(Summary((), one.begin, one.end)):
            yield EXPIRES.problem(subject, f"{title} ends {utc(one.end)}", _REPLACE)
        elif now < one.begin and not _has_valid_predecessor(one, certificates, now):
            yield INVALID.problem(subject, f"{title} is not valid before {utc(one.begin)}", _REPLACE)
    if (cluster := view.store.cluster) is not None and (host := host_of(cluster)):
        for finding in _not_issued(as_service(cluster)):
            yield finding
        if not any(_covers(one, host) for one in certificates):
            text = f"the dashboard at https://{host} does not answer: it has no certificate yet"
            fix = "flota swarm update --acme-email ADDRESS"
            fix += "; or for a private domain: flota swarm update --internal-domain DOMAIN"
            yield MISSING.problem(SWARM, text, fix, part="dashboard", severity=CRITICAL)


def _covers(certificate: Listed, host: str) -> bool:
    return host in certificate.names or wildcard_of(host) in certificate.names


def _has_valid_predecessor(certificate: Listed, certificates: Sequence[Listed], now: float) -> bool:
    valid = (one for one in certificates if one.begin <= now < one.end)
    return any(_covers(one, host) for one in valid for host in certificate.needed_for)


@each_service
def certificates_not_issued(view: View, service: Service) -> Findings:
    return _not_issued(service)


def _not_issued(service: Service) -> Findings:
    for host, why in sorted(service.certificate_troubles.items()):
        yield MISSING.problem(service, f"no certificate for {host}: {why}", retry_advice(host), part=host)


@each_node
def refused_certificates(view: View, node: Node) -> Findings:
    for what, why in sorted(node.description.door_faults.items()):
        kind, _, secret_id = what.partition(" ")
        if kind == "certificate" and (secret := view.store.secrets.get(secret_id)) is not None:
            name = secret.spec.annotations.name
            text = f"the certificate {name} is left out on {node_name(node)}: {why}"
            yield MISSING.problem(Subject("secret", name), text, offer(f"flota secret rm {shell_words(name)}"))


@whole_swarm("cluster")
async def user_certificates(view: View) -> AsyncFindings:
    for cluster in view.store.clusters:
        async for user in each(cluster.users.values()):
            end = seconds(user.expires_at)
            begin = max(seconds(user.created_at), seconds(user.renewed_at))
            if end and view.now >= end - min(_USER_WARNING, (end - begin) / 4):
                text = f"the certificate of user {user.name} ends {utc(end)}"
                subject = Subject("user", user.name, f"user {user.name}")
                fix = offer(f"flota user invite {shell_words(user.name)}")
                fix += "; then on the user's machine: flota context add NAME INVITATION"
                yield USER_EXPIRES.problem(subject, text, fix)
