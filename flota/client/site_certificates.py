"""Finds the certificate that the reverse proxy serves for a host."""

from flota.base.wall_time import wall_time
from flota.rpc.auth.site_certificates import Summary, preference, wildcard_of
from flota.v1.control_pb2 import ListRoutesResponse


def certificate_for(listing: ListRoutesResponse, host: str) -> ListRoutesResponse.Certificate | None:
    """Return the certificate served for `host`, or None if none covers it."""
    fitting = {
        Summary(tuple(one.names), one.valid_from.seconds, one.expires_at.seconds): one
        for one in listing.certificates
        if host in one.names or wildcard_of(host) in one.names
    }
    now = wall_time()
    return fitting[max(fitting, key=lambda one: preference(one, host, now))] if fitting else None
