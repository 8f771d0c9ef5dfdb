"""Gets one certificate from an ACME server, in a separate process: `python -m flota.manager.controllers.acme.client`.

So the manager neither waits for the server nor keeps the ACME libraries in memory. Messages are JSON, one a line. The
first tells the server, the account and the host (loop.py); the answers are, in this order:

    {"account_key": PEM}                    a new one, when it was told none
    {"path": PATH, "answer": TEXT}          what the host has to answer there; it is told "ready" when it does
    {"record": NAME, "answer": TEXT}        what DNS has to say (TXT), if it was told to prove it that way: the same
    {"certificate": PEM, "key": PEM}  or    {"error": TEXT}
"""

import json
import os
import sys
import tempfile
import time
from typing import Any

import requests
from acme import challenges, client, errors, messages
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from josepy.jwk import JWKRSA
from josepy.util import ComparableRSAKey

# Seconds for the server to validate the host.
_LIMIT = 90
_PEM = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()


def say(**words: Any) -> None:
    """One message."""
    print(json.dumps(words), flush=True)


def account(order: dict[str, str]) -> client.ClientV2:
    """A client with the account of the key; the account is created if there is none yet."""
    if order["account_key"]:
        known = serialization.load_pem_private_key(order["account_key"].encode(), None)
        assert isinstance(known, rsa.RSAPrivateKey)
        key = known
    else:
        key = rsa.generate_private_key(65537, 2048)
        say(account_key=key.private_bytes(*_PEM).decode())
    network = client.ClientNetwork(JWKRSA(key=ComparableRSAKey(key)), user_agent="flota")
    found = client.ClientV2(client.ClientV2.get_directory(order["server"], network), network)
    wanted = messages.NewRegistration.from_data(email=order["email"] or None, terms_of_service_agreed=True)
    try:
        network.account = found.new_account(wanted)
    except errors.ConflictError as conflict:
        network.account = messages.RegistrationResource(body=messages.Registration(), uri=conflict.location)
    return found


def request_for(host: str) -> tuple[bytes, str]:
    """A request for a certificate, and the new key it is for; both PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    names = x509.SubjectAlternativeName([x509.DNSName(host)])
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).add_extension(names, critical=False)
    return request.sign(key, hashes.SHA256()).public_bytes(_PEM[0]), key.private_bytes(*_PEM).decode()


def validate(
    acme: client.ClientV2,
    authorization: messages.AuthorizationResource,
    challenge: messages.ChallengeBody,
    response: challenges.ChallengeResponse,
) -> None:
    """Have the server validate the challenge, again if it offers a retry after a failure (RFC 8555, 8.2).

    Returns when it has come to a result, good or bad. Raises TimeoutError.
    """
    acme.answer_challenge(challenge, response)
    end = time.monotonic() + _LIMIT
    while time.monotonic() < end:
        time.sleep(1)
        authorization, _ = acme.poll(authorization)
        if authorization.body.status != messages.STATUS_PENDING:
            return
        now = next(one for one in authorization.body.challenges if one.uri == challenge.uri)
        if now.error is not None:
            acme.answer_challenge(challenge, response)
    raise TimeoutError(f"the server has not come to a result within {_LIMIT} s")


def fetch(order: dict[str, Any]) -> None:
    """Obtain the certificate. Raises what the libraries raise."""
    acme = account(order)
    request, key = request_for(order["host"])
    placed = acme.new_order(request)
    for authorization in placed.authorizations:
        if authorization.body.status == messages.STATUS_VALID:
            continue
        kind = challenges.DNS01 if order["dns"] else challenges.HTTP01
        offered = [one for one in authorization.body.challenges if isinstance(one.chall, kind)]
        if not offered:
            raise errors.Error(f"the server does not offer to look at the host by {kind.typ}")
        response, answer = offered[0].response_and_validation(acme.net.key)
        if order["dns"]:
            name = offered[0].chall.validation_domain_name(authorization.body.identifier.value)
            say(record=f"{name}.", answer=answer)
        else:
            say(path=offered[0].chall.path, answer=answer)
        if sys.stdin.readline().strip() != "ready":
            return
        validate(acme, authorization, offered[0], response)
    say(certificate=acme.poll_and_finalize(placed).fullchain_pem, key=key)


def reason_of(error: BaseException) -> str:
    """The operating system's error at the root of what the libraries raised; "" if there is none."""
    below: object = error
    while isinstance(below, BaseException):
        if isinstance(below, OSError) and below.strerror:
            return below.strerror
        inner = next((one for one in below.args if isinstance(one, BaseException)), None)
        below = inner or getattr(below, "reason", None) or below.__cause__ or below.__context__
    return ""


def explained(error: Exception) -> str:
    """What went wrong, in one line for people."""
    if isinstance(error, errors.ValidationError):
        found = [
            f"{one.error.detail or one.error.description}"
            for authorization in error.failed_authzrs
            for one in authorization.body.challenges
            if one.error is not None
        ]
        return f"the server looked at the host and did not find what it asked for: {'; '.join(found)}"
    if isinstance(error, messages.Error):
        return error.detail or error.description or str(error)
    if isinstance(error, requests.exceptions.SSLError):
        return f"the server's own certificate is not trusted: {error}"
    if isinstance(error, requests.exceptions.ConnectionError) and (reason := reason_of(error)):
        return f"the ACME server cannot be reached: {reason}"
    if isinstance(error, requests.exceptions.RequestException | errors.ClientError):
        status = getattr(next(iter(error.args), None), "status_code", None)
        said = f"status {status}" if status is not None else str(error)
        return f"the server does not answer as one that speaks ACME: {said}"
    return f"{type(error).__name__}: {error}".removesuffix(": ")


def main() -> None:
    """One order from standard input."""
    order = json.loads(sys.stdin.readline())
    with tempfile.NamedTemporaryFile("w") as root:
        if order["server_root"]:
            root.write(order["server_root"])
            root.flush()
            os.environ["REQUESTS_CA_BUNDLE"] = root.name
        try:
            fetch(order)
        except Exception as error:  # noqa: BLE001 - it is the answer
            say(error=" ".join(explained(error).split())[:500])


if __name__ == "__main__":
    main()
