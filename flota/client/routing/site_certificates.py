"""Finds the certificates that the reverse proxy serves for a host."""

from flota.base.wall_time import wall_time
from flota.rpc.auth.site_certificates import Summary, served, wildcard_of
from flota.v1.control_pb2 import ListRoutesResponse


def certificates_for(listing: ListRoutesResponse, host: str) -> list[ListRoutesResponse.Certificate]:
    """Return the certificates served for `host`, one for each key type. Current clients get the first."""
    covering = [
        (Summary(tuple(one.names), one.valid_from.seconds, one.expires_at.seconds, one.key_type), one)
        for one in listing.certificates
        if host in one.names or wildcard_of(host) in one.names
    ]
    # Equal summaries stand for the newest secret.
    newest = dict(covering)
    return [newest[summary] for summary in served([summary for summary, _ in covering], host, wall_time())]


def certificate_for(listing: ListRoutesResponse, host: str) -> ListRoutesResponse.Certificate | None:
    """Return the certificate served for `host`, or None if none covers it."""
    return next(iter(certificates_for(listing, host)), None)
