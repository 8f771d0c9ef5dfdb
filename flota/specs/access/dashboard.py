"""The dashboard's part of the cluster spec: its reverse proxy route, and the roles of single sign-on groups."""

import base64
import hashlib
import re
from collections.abc import Iterable

from flota.specs.errors import BadValue, SpecError, within
from flota.specs.routing.reverse_proxy import DASHBOARD
from flota.specs.rules.routes import HOST, MAX_HOST
from flota.specs.stacks.stack_names import ENTRY_RULE, is_entry
from flota.v1.objects_pb2 import Cluster, Service
from flota.v1.specs_pb2 import DashboardConfig, SignOnConfig
from flota.v1.users_pb2 import UserRole

USUAL_PORT = 8443
# The path to which an OpenID provider sends browsers back.
CALLBACK = "/sign-on/callback"
# For `flota context add --sso`: the consent page, and the endpoint that issues the certificate.
CONSENT_PATH, CERTIFICATE_PATH = "/command-line", "/command-line/certificate"
CHALLENGE = re.compile(r"[A-Za-z0-9_-]{43}")
_USER_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.@-]{0,62}")
ROLES = {
    "viewer": UserRole.USER_ROLE_VIEWER,
    "operator": UserRole.USER_ROLE_OPERATOR,
    "admin": UserRole.USER_ROLE_ADMIN,
}
_MAX_GROUPS = 200
_LONGEST, _LARGEST_ROOT = 1000, 64 << 10


def name_refusal(name: str) -> str:
    """Return why a new user cannot have this name, or an empty string."""
    if name == "root":
        return "the audit log gives that name to whoever uses a manager's local socket; choose another"
    return "" if _USER_NAME.fullmatch(name) else "letters, digits, _ . @ and -, up to 63, are allowed"


def host_of(cluster: Cluster) -> str:
    """Return the host at which the reverse proxy serves the dashboard; empty if it is not served."""
    return cluster.spec.dashboard.route if cluster.spec.dashboard.port else ""


def invitation_url(cluster: Cluster, secret: str) -> str:
    """Return the dashboard link that redeems an invitation's `secret`, or "" if the dashboard has no route."""
    return f"https://{host_of(cluster)}/invite/{secret}" if host_of(cluster) else ""


def challenge_of(verifier: str) -> str:
    """The code challenge of RFC 7636, by the method S256."""
    return base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")


def check_code_of(challenge: str) -> str:
    """Return a short code that both terminal and browser show, so the user can match the consent page to
    the request.
    """
    digits = hashlib.sha256(challenge.encode()).hexdigest().upper()
    return f"{digits[:4]}-{digits[4:8]}"


def as_service(cluster: Cluster | None) -> Service:
    """Return the dashboard as a pseudo-service for the routing code.

    The service is never stored. It has no route while the dashboard is disabled.
    """
    service = Service(id=DASHBOARD)
    service.spec.annotations.name = DASHBOARD
    if cluster is not None and host_of(cluster):
        service.endpoint.SetInParent()
        host = host_of(cluster)
        service.spec.routes.add(host=host, port=cluster.spec.dashboard.port)
        if host in cluster.certificate_retries:
            service.certificate_troubles[host] = cluster.certificate_retries[host].reason
    return service


def rights_of(config: SignOnConfig, groups: Iterable[str]) -> tuple[UserRole.ValueType, list[str]]:
    """Return the highest role among a user's `groups`, and the stacks that the groups with that role may change.

    The role is unspecified if no group has one. An empty list means all stacks.
    """
    names = set(groups)
    own = [one for one in config.groups if one.name in names]
    role = max((one.role for one in own), default=UserRole.USER_ROLE_UNSPECIFIED)
    best = [one for one in own if one.role == role]
    return role, sorted({stack for one in best for stack in one.stacks}) if all(one.stacks for one in best) else []


def parse_group(text: str) -> SignOnConfig.Group:
    """GROUP=ROLE[:STACK,…]. Raises BadValue."""
    name, _, rights = text.rpartition("=")
    role, limited, stacks = rights.partition(":")
    if not name or role not in ROLES or (limited and not all(stacks.split(","))):
        raise BadValue(text, "GROUP=viewer, GROUP=operator[:STACK,…] or GROUP=admin is needed")
    if limited and not all(map(is_entry, stacks.split(","))):
        raise BadValue(text, ENTRY_RULE)
    return SignOnConfig.Group(name=name, role=ROLES[role], stacks=stacks.split(",") if limited else ())


def check_dashboard(config: DashboardConfig) -> None:
    """Raises SpecError."""
    host = config.route
    if host and (host.startswith("*") or len(host) > MAX_HOST or not HOST.fullmatch(host)):
        allowed = "a host such as admin.example.com is needed, in small letters and without a path"
        raise SpecError.of("route", "route of the dashboard", host, allowed)
    if config.HasField("sign_on"):
        with within("sign_on"):
            _check_sign_on(config.sign_on)


def _check_sign_on(config: SignOnConfig) -> None:
    if not re.fullmatch(r"https://[\x21-\x7e]{1,1000}", config.issuer) or re.search("[?#]", config.issuer):
        raise SpecError.of("issuer", "OpenID issuer", config.issuer, "its URL is needed, which begins with https://")
    if not 0 < len(config.client_id) <= _LONGEST:
        raise SpecError.of("client_id", "OpenID client", config.client_id, "the id that the provider gave it is needed")
    if max(len(config.client_secret), len(config.claim), len(" ".join(config.scopes))) > _LONGEST:
        raise SpecError("client_secret", f"secret, claim and scopes may have {_LONGEST} characters each")
    if config.root and ("-----BEGIN CERTIFICATE-----" not in config.root or len(config.root) > _LARGEST_ROOT):
        raise SpecError("root", "the root of the OpenID provider is no certificate in PEM of at most 64KiB")
    if "PRIVATE KEY" in config.root:
        raise SpecError("root", "the root of the OpenID provider has a private key, which all users could read")
    if not 0 < len(config.groups) <= _MAX_GROUPS:
        allowed = f"1 to {_MAX_GROUPS} are needed, such as --oidc-group ops=admin"
        raise SpecError.of("groups", "number of groups with a role", len(config.groups), allowed)
    for group in config.groups:
        if not 0 < len(group.name) <= _LONGEST or group.role not in ROLES.values():
            raise SpecError.of("groups", "group", group.name, "a name and viewer, operator or admin are needed")
        if group.stacks and group.role != UserRole.USER_ROLE_OPERATOR:
            raise SpecError.of("groups", "group", group.name, "stacks are for operators")
