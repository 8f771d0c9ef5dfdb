"""`flota swarm ca`: shows and rotates the swarm's root CA."""

from collections.abc import Callable, Collection

import click

from flota.cli.arguments.options import data_format_option, quiet_option, refused_option, wait_limit_option
from flota.cli.groups import Command
from flota.client.retry import retry_on_conflict
from flota.terminal.content import read_content
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.client.watch import Selector, View, watch_until
lazy from flota.rpc.auth import x509_facts
lazy from flota.specs.syntax.units import duration_message, parse_duration
lazy from flota.terminal.interrupts import wait_limit
lazy from flota.terminal.output.objects import print_data
lazy from flota.v1.control_pb2 import GetClusterRequest, UpdateClusterRequest
lazy from flota.v1.objects_pb2 import Cluster, Node

_TOO_LARGE = 1 << 20
_NEW_BACKUP = "make a new backup (flota backup create): nodes do not trust a swarm that is restored from an older one"


@click.command(
    cls=Command,
    examples=[
        "flota swarm ca",
        "flota swarm ca --internal > root.pem",
        "flota swarm ca --rotate",
        "flota swarm ca --rotate --ca-cert root.pem --ca-key root-key.pem",
    ],
)
@click.option(
    "--rotate", is_flag=True, help="Replace the root; every node renews its certificate, services keep running."
)
@click.option("--ca-cert", metavar="FILE", help="New root certificate, PEM (default: generated).")
@click.option("--ca-key", metavar="FILE", help="Its private key, PEM: ECDSA or RSA, unencrypted.")
@refused_option("--external-ca", "the swarm's managers sign its certificates")
@click.option("--cert-expiry", metavar="DURATION", help="Validity of new node certificates.")
@click.option("--internal", is_flag=True, help="Show the root certificate for internal domains, for clients to trust.")
@click.option("-d", "--detach", is_flag=True, help="Do not wait for the nodes.")
@quiet_option("Do not show progress.")
@wait_limit_option
@data_format_option
@with_session
async def ca(
    session: Session,
    rotate: bool,
    ca_cert: str | None,
    ca_key: str | None,
    cert_expiry: str | None,
    internal: bool,
    detach: bool,
    quiet: bool,
    limit: float | None,
    form: str | None,
) -> None:
    """Show the root certificate that all nodes of the swarm trust, or replace it.

    A rotation ends when every node, including those that are down, has a certificate from the new root. Join tokens
    change. A second --rotate during a rotation restarts it with the newest root.
    """
    if internal:
        if rotate or ca_cert or ca_key or cert_expiry or detach:
            raise BadFlag("--internal cannot be combined with other flags")
        root = (await _cluster(session)).internal_root.decode()
        if not root:
            raise CommandFailed(
                "there is none yet: it is made for the first route in a domain of flota swarm update --internal-domain"
            )
        _print_root(root, form)
        return
    if rotate:
        if bool(ca_cert) != bool(ca_key):
            raise BadFlag("--ca-cert and --ca-key must be given together")
        certificate, key = (read_content(file, "root", _TOO_LARGE) if file else b"" for file in (ca_cert, ca_key))
        if session.remote and await session.renew() and not (await _cluster(session)).root_ca.HasField("rotation"):
            raise CommandFailed(
                "your own certificate was issued by the former root, and another rotation would lock you out: "
                "replace it first (flota user invite, or flota user credentials)"
            )
        await _begin(session, certificate, key, cert_expiry)
        if detach:
            session.warn(f"when the rotation has ended, {_NEW_BACKUP}")
            return
        async with wait_limit(limit, "the rotation", "flota node ls --format '{{.Hostname}} {{.TLSStatus}}'"):
            await _until_done(session, quiet)
        session.warn(_NEW_BACKUP)
        if session.remote:
            await session.renew()
    elif ca_cert or ca_key or cert_expiry or detach:
        raise BadFlag("--ca-cert, --ca-key, --cert-expiry and --detach are for --rotate")
    _print_root((await _cluster(session)).root_ca.certificate.decode(), form)


def _print_root(certificate: str, form: str | None) -> None:
    if form:
        print_data({"Certificate": certificate}, form)
    else:
        click.echo(certificate.rstrip("\n"))


async def _cluster(session: Session) -> Cluster:
    return (await session.control.GetCluster(GetClusterRequest())).cluster


async def _begin(session: Session, certificate: bytes, key: bytes, cert_expiry: str | None) -> None:
    life = None if cert_expiry is None else duration_message(read_flag("cert_expiry", parse_duration, cert_expiry))

    async def once() -> None:
        cluster = await _cluster(session)
        request = UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec)
        request.spec.ca.force_rotate += 1
        request.spec.ca.signing_certificate, request.spec.ca.signing_key = certificate, key
        if life is not None:
            request.spec.ca.node_cert_expiry.CopyFrom(life)
        await session.control.UpdateCluster(request)

    await retry_on_conflict(once)


async def _until_done(session: Session, quiet: bool) -> None:
    """Wait for the end of the rotation and show its progress. Ctrl-C ends only the wait."""
    last_printed = ""

    def say(words: str) -> None:
        nonlocal last_printed
        if not quiet and words != last_printed:
            echo(words, err=True)
            last_printed = words

    def is_rotated(view: View) -> bool:
        return any(_is_done(cluster, view.nodes.values(), say) for cluster in view.clusters.values())

    await watch_until(session, [Selector(kind="cluster"), Selector(kind="node")], is_rotated)


def _is_done(cluster: Cluster, nodes: Collection[Node], say: Callable[[str], None]) -> bool:
    """Report the rotation's progress. Return whether the rotation has ended and every node trusts the new root."""
    rotating = cluster.root_ca.HasField("rotation")
    root = cluster.root_ca.rotation.certificate if rotating else cluster.root_ca.certificate
    renewed = sum(x509_facts.is_issuer(root, node.description.tls_info) for node in nodes)
    trusting = sum(node.description.tls_info.trust_root == root for node in nodes)
    say(f"rotated TLS certificates: {renewed}/{len(nodes)} nodes, root certificate: {trusting}/{len(nodes)} nodes")
    return not rotating and trusting == len(nodes)
