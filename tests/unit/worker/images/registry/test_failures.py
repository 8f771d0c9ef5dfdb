"""Registry error responses become typed errors with one-line messages."""

import json

import pytest

from flota.worker.images.errors import ImageNotFound, PullRefused, RegistryUnavailable
from flota.worker.images.registry.failures import Failures, TemporaryFailure, TooManyRequests


def body(code: str, message: str, detail: object = None) -> bytes:
    return json.dumps({"errors": [{"code": code, "message": message, "detail": detail}]}).encode()


@pytest.mark.parametrize(
    ("status", "said", "kind", "message"),
    [
        (
            401,
            body("UNAUTHORIZED", "authentication required"),
            PullRefused,
            "registry r.io refuses web:1: unauthorized: authentication required (the image may not exist, or may need "
            "credentials: flota login, "
            "--with-registry-auth)",
        ),
        (403, b"", PullRefused, "status 403 (forbidden)"),
        (404, body("NAME_UNKNOWN", "no"), ImageNotFound, "no such image: web:1 (registry r.io has none of that name)"),
        (429, b"", TooManyRequests, "pulling web:1 from registry r.io failed: status 429 (too many requests)"),
        (503, b"<html>", TemporaryFailure, "pulling web:1 from registry r.io failed: status 503"),
        (
            500,
            body("UNKNOWN", "unknown error", "write /data: i/o error"),
            TemporaryFailure,
            "unknown: write /data: i/o error",
        ),
        (500, body("UNKNOWN", "unknown error", {"Err": 5}), TemporaryFailure, "failed: unknown: unknown error"),
        # A full disk is not a temporary failure, so an immediate retry is pointless.
        (
            500,
            body("UNKNOWN", "unknown error", "write /data: no space left on device"),
            RegistryUnavailable,
            "pulling web:1 from registry r.io failed: unknown: write /data: no space left on device",
        ),
        (400, body("DIGEST_INVALID", "odd"), RegistryUnavailable, "failed: digest_invalid: odd"),
    ],
)
def test_a_response_maps_to_an_error_type_and_message(
    status: int, said: bytes, kind: type[Exception], message: str
) -> None:
    error = Failures("web:1", "r.io", 5).answer(status, said, manifest=True)
    assert type(error) is kind
    assert message in str(error)


def test_the_message_names_the_failed_operation() -> None:
    failures = Failures("web:1", "r.io", 5, "pushing web:1 to")
    assert str(failures.answer(400, b"")) == "pushing web:1 to registry r.io failed: status 400"
