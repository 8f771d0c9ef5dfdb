"""TLS settings for a registry: the system's certificate authorities, and certs.d for its host.

/etc/containers/certs.d/HOST[:PORT]/*.crt        trusted certificates, beside the system's
/etc/docker/certs.d/HOST[:PORT]/*.cert, *.key    client certificates
"""

import os
import ssl
from functools import lru_cache
from pathlib import Path

import structlog

from flota.base import tls
from flota.base.files import file_versions, path_checks
from flota.base.processes import programs
from flota.specs.images.registry_logins import HUB, HUB_SERVER
from flota.worker.images.errors import RegistryUnavailable

_log = structlog.get_logger("images")
_PLACES = ("/etc/containers/certs.d", "/etc/docker/certs.d")


def contexts(host: str, *, insecure: bool) -> tuple[ssl.SSLContext, ...]:
    """Return one TLS context per client certificate of `host`, or a single context if it has none.

    With `insecure`, server certificates are not verified. Blocks. Raises RegistryUnavailable.
    """
    files: list[Path] = []
    for directory in _directories(host):
        try:
            files += sorted(directory.iterdir()) if path_checks.is_dir(directory) else ()
        except OSError as error:
            raise RegistryUnavailable(f"images cannot be pulled: {directory}: {error}") from None
    versions = (*(file_versions.version(str(one)) for one in files), *file_versions.of_system_authorities())
    return _contexts(tuple(files), insecure, versions)


# Cached, because loading the system's CA certificates takes 0.1 s and every task start may contact a registry.
@lru_cache(maxsize=4)
def _contexts(files: tuple[Path, ...], insecure: bool, versions: object) -> tuple[ssl.SSLContext, ...]:
    trusted = [file for file in files if file.suffix == ".crt"]
    own = [[file] for file in files if file.suffix == ".cert"]
    return tuple(_context([*trusted, *one], insecure) for one in own or [[]])


def _context(files: list[Path], insecure: bool) -> ssl.SSLContext:
    if insecure:
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.check_hostname = False
        made.verify_mode = ssl.CERT_NONE
    else:
        # As in Docker, any certificate in the chain can be the trust anchor: an intermediate CA, or the server's own.
        made = tls.client_context()
    for file in files:
        try:
            if file.suffix == ".crt":
                _trust(made, file)
            else:
                with programs.opening_descriptors():
                    made.load_cert_chain(file, file.with_suffix(".key"), password="")
        except OSError as error:
            raise RegistryUnavailable(f"images cannot be pulled: {file}: {error}") from None
    return made


def _trust(made: ssl.SSLContext, file: Path) -> None:
    """Trust the certificates in `file`. As in Docker, a file without any is skipped. Raises OSError."""
    try:
        made.load_verify_locations(file)
    except ssl.SSLError as error:
        _log.warning("skipping a file that has no certificate in PEM", file=str(file), reason=error.reason)


def _directories(host: str) -> list[Path]:
    home = os.environ.get("HOME")
    places = [*([f"{home}/.config/containers/certs.d"] if home else []), *_PLACES]
    return [Path(place, one) for place in places for one in ((HUB, HUB_SERVER) if host == HUB else (host,))]
