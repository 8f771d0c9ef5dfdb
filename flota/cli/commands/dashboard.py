"""`flota dashboard`: serves the dashboard on this machine, or sets the route at which the managers serve it."""

from typing import IO, Any

import click

from flota.cli.groups import Command
from flota.cli.swarm.options import options_only_of
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.base.logging import configure
lazy from flota.client.retry import retry_on_conflict
lazy from flota.client.routing.site_certificates import certificate_for
lazy from flota.dashboard.access.login_links import links
lazy from flota.dashboard.listening import serve
lazy from flota.specs.access.dashboard import CALLBACK, USUAL_PORT, parse_group
lazy from flota.specs.constraints import node_fits
lazy from flota.specs.errors import BadValue
lazy from flota.specs.routing.reverse_proxy import PORTS
lazy from flota.v1.control_pb2 import (
    GetClusterRequest,
    ListNodesRequest,
    ListRoutesRequest,
    ListServicesRequest,
    UpdateClusterRequest,
)
lazy from flota.v1.objects_pb2 import Cluster
lazy from flota.v1.sessions_pb2 import CreateLinkRequest
lazy from flota.v1.specs_pb2 import DashboardConfig, SignOnConfig
lazy from flota.v1.types_pb2 import PortConfig


@click.command(
    "dashboard",
    cls=Command,
    streams=True,
    examples=[
        "flota dashboard",
        "flota dashboard --port 8640 --no-browser",
        "flota dashboard --route admin.example.com",
        "flota dashboard --oidc-issuer https://id.example.com --oidc-client flota --oidc-group ops=admin",
    ],
)
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="Port on 127.0.0.1 (default: any free one).")
@click.option("--no-browser", is_flag=True, help="Only print the link.")
@click.option("--link", is_flag=True, help="Print a link that logs you in at the host of --route.")
@options_only_of("dashboard")
@with_session
async def dashboard(session: Session, /, port: int, no_browser: bool, link: bool, **settings: Any) -> None:
    """Serve a web page that shows and manages the cluster, until Ctrl-C.

    The page is reachable only from this machine, with the one-time link that the command prints. Press Enter for a new
    link. With --route the managers serve the page instead, to all users, who log in by invitation or single sign-on.
    """
    is_setting = any(value not in (None, ()) for value in settings.values())
    if port and (is_setting or link):
        raise BadFlag("--port is for a dashboard on this machine; the managers' port is swarm update --dashboard")
    if is_setting:
        await _configure(session, settings)
    if link:
        echo((await session.sessions.CreateLink(CreateLinkRequest())).url)
    if not is_setting and not link:
        configure("dashboard")
        await serve(session, port, links(no_browser))


async def _configure(session: Session, settings: dict[str, Any]) -> None:
    for name in ("oidc_secret_file", "oidc_root"):
        settings[name] = _text_of(settings[name])

    async def once() -> Cluster:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        config = cluster.spec.dashboard
        client = config.sign_on.issuer, config.sign_on.client_id
        change_dashboard(config, settings)
        await session.control.UpdateCluster(UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec))
        is_other_client = client != (config.sign_on.issuer, config.sign_on.client_id)
        if is_other_client and config.sign_on.issuer and not config.sign_on.client_secret:
            session.warn("no secret is stored for this issuer and client: if it needs one, give --oidc-secret-file")
        return cluster

    await _report(session, await retry_on_conflict(once))


def change_dashboard(config: DashboardConfig, settings: dict[str, Any]) -> None:
    """Apply --route and the --oidc-… flags, whose files have been read. Raises BadFlag."""
    if settings["route"] is not None:
        config.route = settings["route"].lower()
        config.port = (config.port or USUAL_PORT) if config.route else config.port
    if settings["oidc_issuer"] == "":
        config.ClearField("sign_on")
    elif any(value not in (None, ()) for name, value in settings.items() if name.startswith("oidc_")):
        if not config.route:
            raise BadFlag("single sign-on needs the dashboard's route: add --route HOST")
        _set_sign_on(config.sign_on, settings)


def _text_of(file: IO[str] | None) -> str | None:
    try:
        return file.read(1 << 17).strip() if file is not None else None
    except UnicodeDecodeError:
        raise BadFlag(f"{file.name if file else ''} is no text") from None


def _set_sign_on(config: SignOnConfig, settings: dict[str, Any]) -> None:
    """Apply the --oidc-… flags that were given, and keep the other settings."""
    fields = {
        "issuer": "issuer",
        "client": "client_id",
        "secret_file": "client_secret",
        "claim": "claim",
        "root": "root",
    }
    for flag, field in fields.items():
        if settings[f"oidc_{flag}"] is not None:
            setattr(config, field, settings[f"oidc_{flag}"])
    if settings["oidc_scope"]:
        config.scopes[:] = filter(None, settings["oidc_scope"])
    if settings["oidc_group"]:
        del config.groups[:]
        try:
            config.groups.extend(map(parse_group, settings["oidc_group"]))
        except BadValue as error:
            raise BadFlag(error.of("--oidc-group")) from None


async def _report(session: Session, cluster: Cluster) -> None:
    spec = cluster.spec
    host, port = spec.dashboard.route, spec.dashboard.port
    if not host or not port:
        still = f" Managers still serve it on port {port} (flota swarm update --dashboard 0)." if port else ""
        echo(f"The dashboard has no route.{still}")
        return
    echo(f"The dashboard is at https://{host}; the reverse proxies reach it on port {port} of the managers.")
    if certificate_for(await session.control.ListRoutes(ListRoutesRequest()), host) is None:
        is_internal = any(f".{host}".endswith(f".{domain}") for domain in spec.internal_domains)
        if host in cluster.certificate_retries:
            session.warn(f"{host} has no certificate yet: {cluster.certificate_retries[host].reason}")
        elif is_internal or spec.acme.email or spec.acme.server:
            echo("It answers once its certificate has been issued: flota route ls")
        else:
            session.warn(
                f"it does not answer until {host} has a certificate: flota swarm update --acme-email ADDRESS, "
                "--internal-domain DOMAIN, or add your own"
            )
    for warning in await _obstacles(session, cluster):
        session.warn(warning)
    if spec.dashboard.sign_on.issuer:
        echo(f"The provider must allow the redirect URI https://{host}{CALLBACK}")
    else:
        echo("To invite a user: flota user invite NAME --role viewer")


async def _obstacles(session: Session, cluster: Cluster) -> list[str]:
    """Return the reasons why requests for the route would not reach a reverse proxy."""
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    proxies = [node.description for node in nodes if node_fits(cluster.spec.front_door_constraints, node)]
    return [
        *([] if proxies else ["no node fulfils the constraints of swarm update --front-door-constraint"]),
        *(
            f"the reverse proxy does not answer on {one.hostname}: {one.door_trouble}"
            for one in proxies
            if one.door_trouble
        ),
        *(
            f"port {port.published_port} is published by service {service.spec.annotations.name}, which answers "
            "there, not the dashboard"
            for service in (await session.control.ListServices(ListServicesRequest())).services
            for port in service.endpoint.ports
            if port.protocol == PortConfig.PROTOCOL_TCP and port.published_port in PORTS
        ),
    ]
