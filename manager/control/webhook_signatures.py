"""Verifies that a push webhook comes from a git server that knows the stack's secret. Pure.

A replayed call only makes the leader poll the repository, so timestamps are not checked.
"""

import base64
import binascii
import hashlib
import hmac

from flota.v1.following_pb2 import StackWebhookRequest


def is_signed(request: StackWebhookRequest, secret: bytes) -> bool:
    """Whether the request has a signature by `secret`, or the secret itself."""
    if not secret:
        return False
    expected = hmac.new(secret, request.body, hashlib.sha256).hexdigest()
    return (
        hmac.compare_digest(request.signature.lower().encode(), expected.encode())
        or hmac.compare_digest(request.token.encode(), secret)
        or _has_standard_signature(request, secret)
    )


def _has_standard_signature(request: StackWebhookRequest, secret: bytes) -> bool:
    """Verify the Standard Webhooks scheme of GitLab's signing tokens, which are `whsec_` and a key in Base64."""
    try:
        key = base64.b64decode(secret.removeprefix(b"whsec_"), validate=True)
    except binascii.Error:
        return False
    signed = f"{request.webhook_id}.{request.webhook_timestamp}.".encode() + request.body
    expected = b"v1," + base64.b64encode(hmac.digest(key, signed, "sha256"))
    return bool(key) and any(
        hmac.compare_digest(given, expected) for given in request.webhook_signature.encode().split()
    )
