"""Creates an empty restic repository whose key takes no time to derive. bin/restic runs this in place of `restic init`.

restic tunes scrypt so that each command takes half a second of CPU time, and has no option for less. Tests run
thousands of commands. The format is in https://restic.readthedocs.io/en/stable/100_references.html.
"""

import hashlib
import json
import os
import sys
from base64 import b64encode
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

# restic needs an irreducible polynomial. This one is from the format's description.
_POLYNOMIAL = "25b468838dcb75"


def _json(document: dict[str, object]) -> bytes:
    return json.dumps(document, default=lambda data: b64encode(data).decode()).encode()


def _seal(key: bytes, document: dict[str, object]) -> bytes:
    """Encrypt with AES-256-CTR, and authenticate with Poly1305-AES."""
    nonce = os.urandom(16)
    ciphertext = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(_json(document))
    pad = Cipher(algorithms.AES(key[32:48]), modes.ECB()).encryptor().update(nonce)
    return nonce + ciphertext + Poly1305.generate_tag(key[48:] + pad, ciphertext)


def create(repository: Path, password: bytes) -> None:
    """Raises OSError if the directory exists or cannot be written."""
    salt = os.urandom(64)
    master_key = os.urandom(64)
    user_key = hashlib.scrypt(password, salt=salt, n=2, r=1, p=1)
    sealed = _seal(user_key, {"encrypt": master_key[:32], "mac": {"k": master_key[32:48], "r": master_key[48:]}})
    key_file = _json({"kdf": "scrypt", "N": 2, "r": 1, "p": 1, "salt": salt, "data": sealed})
    config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": _POLYNOMIAL}
    repository.mkdir(parents=True)
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (repository / name).mkdir()
    (repository / "keys" / hashlib.sha256(key_file).hexdigest()).write_bytes(key_file)
    (repository / "config.new").write_bytes(_seal(master_key, config))
    (repository / "config.new").rename(repository / "config")


def _option(name: str) -> str:
    return sys.argv[sys.argv.index(name) + 1]


if __name__ == "__main__":
    os.umask(0o077)
    create(Path(_option("--repo").removeprefix("local:")), Path(_option("--password-file")).read_bytes().strip())
