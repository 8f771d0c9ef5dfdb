"""Stores the digests of build contexts beside the working tree, so that an unchanged context is not read again."""

import hashlib
import json
from pathlib import Path

from flota.base.files import path_checks
from flota.checkout.fetching import Checkout
from flota.client.images.build_context import digest_of, ignore_file


class ContextDigests:
    """The digests of one commit's contexts. Methods raise OSError."""

    def __init__(self, checkout: Checkout) -> None:
        self._checkout, self._file = checkout, checkout.folder / "digests"
        self._earlier: dict[str, str] = json.loads(self._file.read_bytes()) if path_checks.exists(self._file) else {}
        self._used: dict[str, str] = {}

    def digest_of(self, folder: Path, dockerfile: Path | None) -> bytes:
        """Return the result of `build_context.digest_of`. Also raises ClientError."""
        if not (version := self._checkout.version_of(folder)):
            return digest_of(folder, dockerfile)
        # The ignore file may be outside the folder.
        rules = ignore_file(folder, dockerfile)
        key = hashlib.sha256(
            repr((version, rules.read_bytes() if path_checks.is_file(rules) else None)).encode()
        ).hexdigest()
        if key not in self._used:
            self._used[key] = self._earlier.get(key) or digest_of(folder, dockerfile).hex()
        return bytes.fromhex(self._used[key])

    def save(self) -> None:
        """Store the digests for the next commit."""
        self._file.write_text(json.dumps(self._used))
