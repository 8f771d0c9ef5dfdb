"""Compares a password with a hash from an htpasswd file.

crypt(3) knows all formats but Apache's own two: unsalted SHA-1, and apr1 (apr_md5.c in apr-util).
"""

import base64
import ctypes
import hashlib
import hmac

_ALPHABET = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_APR1 = b"$apr1$"
# The order in which apr1 encodes the bytes of its digest.
_APR1_GROUPS = ((0, 6, 12), (1, 7, 13), (2, 8, 14), (3, 9, 15), (4, 10, 5), (11,))
# Bytes of `struct crypt_data`: 32 KiB in libxcrypt, a little over 128 KiB in glibc.
_CRYPT_DATA_BYTES = 256 << 10

_crypt_r = ctypes.CDLL("libcrypt.so.1").crypt_r
_crypt_r.restype = ctypes.c_char_p


def matches(password: bytes, hashed: bytes) -> bool:
    """Whether the password has this hash. Blocks for up to a few seconds; other threads run meanwhile."""
    if hashed.startswith(b"{SHA}"):
        computed = b"{SHA}" + base64.b64encode(hashlib.sha1(password).digest())
    elif hashed.startswith(_APR1):
        computed = _apr1(password, hashed.split(b"$")[2])
    elif b"\0" in password:
        # crypt(3) would ignore the rest of the password.
        return False
    else:
        data = ctypes.create_string_buffer(_CRYPT_DATA_BYTES)
        computed = _crypt_r(password, hashed, data) or b""
    return hmac.compare_digest(computed, hashed)


def _apr1(password: bytes, salt: bytes) -> bytes:
    length, mixed = len(password), hashlib.md5(password + salt + password).digest()
    bits = b"".join(b"\0" if length >> bit & 1 else password[:1] for bit in range(length.bit_length()))
    digest = hashlib.md5(password + _APR1 + salt + (mixed * (length // 16 + 1))[:length] + bits).digest()
    for number in range(1000):
        first, last = (password, digest) if number % 2 else (digest, password)
        digest = hashlib.md5(first + (salt if number % 3 else b"") + (password if number % 7 else b"") + last).digest()
    text = bytearray()
    for group in _APR1_GROUPS:
        value = int.from_bytes(bytes(digest[index] for index in group))
        text.extend(_ALPHABET[value >> 6 * digit & 63] for digit in range(len(group) + 1))
    return _APR1 + salt + b"$" + bytes(text)
