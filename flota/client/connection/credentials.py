"""A user's key and certificates, as files or packed with the managers' addresses into FLOTA_CREDENTIALS."""

import base64
import json
import zlib
from pathlib import Path
from typing import NamedTuple

from flota.client.connection.addresses import TCP, address_of
from flota.client.errors import ClientError, InvalidInput
from flota.client.files import read_file

_PREFIX = "FLTCRD-1-"
# Size limit in bytes for an unpacked value. One with RSA roots has about 10,000.
_LARGEST = 1 << 20
FILES = ("ca.pem", "cert.pem", "key.pem")


class Credentials(NamedTuple):
    """The root certificate, certificate and key in PEM, in the order of FILES."""

    root: bytes
    certificate: bytes
    key: bytes

    @property
    def files(self) -> dict[str, bytes]:
        return dict(zip(FILES, self, strict=True))


def read(directory: Path, address: str) -> Credentials:
    """Read the credential files in `directory`. Raises ClientError."""
    try:
        return Credentials(*(read_file(directory / name) for name in FILES))
    except OSError as error:
        raise ClientError(
            f"no certificate for {address}: {error.filename}: {error.strerror} (FLOTA_CERT_PATH; an admin makes one: "
            "flota user create, or flota user invite)"
        ) from None


def pack(address: str, credentials: Credentials) -> str:
    """Encode the address and credentials using only letters, digits, - and _, so that CI systems can mask them."""
    data = zlib.compress(json.dumps([address, *(part.decode() for part in credentials)]).encode(), 9)
    return _PREFIX + base64.urlsafe_b64encode(data).decode().rstrip("=")


def unpack(value: str) -> tuple[str, Credentials]:
    """Decode the result of `pack`. Raises InvalidInput, whose message never contains the value."""
    try:
        if not value.startswith(_PREFIX):
            raise ValueError
        data = base64.urlsafe_b64decode(value.removeprefix(_PREFIX) + "===")
        address, *parts = json.loads(zlib.decompressobj().decompress(data, _LARGEST))
        if not address.startswith(TCP):
            raise ValueError
        return address_of(address), Credentials(*(part.encode() for part in parts))
    except ValueError, TypeError, AttributeError, RecursionError, zlib.error:
        raise InvalidInput(
            "invalid FLOTA_CREDENTIALS: the whole value that `flota user create --ci` printed is needed"
        ) from None
