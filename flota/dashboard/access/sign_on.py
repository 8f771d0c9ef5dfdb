"""OpenID Connect's authorization code flow with PKCE, using authlib. The functions block: call them in a thread.

No state is kept between the two requests of a sign-in. State, nonce and verifier are derived from a seed in the
browser's cookie, so any manager can finish a sign-in that another manager began.
"""

import hashlib
import hmac
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

import requests
from authlib.common.errors import AuthlibBaseError
from authlib.integrations.requests_client import OAuth2Session
from authlib.oidc.core import CodeIDToken
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet, import_key
from joserfc.jws import JWSRegistry
from requests.adapters import HTTPAdapter

from flota.base import tls
from flota.client.errors import ClientError
from flota.specs.access.dashboard import name_refusal
from flota.v1.sessions_pb2 import OpenSessionRequest
from flota.v1.specs_pb2 import SignOnConfig

_TIMEOUT = 10.0
# Seconds by which the provider's clock may differ.
_LEEWAY = 120
# Only asymmetric algorithms, which the provider's public keys can verify.
_ALGORITHMS = [f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)] + ["EdDSA", "Ed25519"]
_MAX_HEADER = 16 << 10
_ENDPOINTS = ("authorization_endpoint", "token_endpoint", "jwks_uri")


def derived(seed: str, purpose: str) -> str:
    """The state, nonce or verifier of the sign-in with this seed."""
    return hmac.new(seed.encode(), purpose.encode(), hashlib.sha256).hexdigest()


def begin(config: SignOnConfig, callback: str, seed: str) -> str:
    """Return the provider's authorization URL to redirect the browser to. Raises ClientError."""
    with _client(config, callback) as (client, provider):
        usual = ["profile", "email", *({"groups"} & set(provider.get("scopes_supported") or ()))]
        url, _ = client.create_authorization_url(
            provider["authorization_endpoint"],
            state=derived(seed, "state"),
            code_verifier=derived(seed, "verifier"),
            nonce=derived(seed, "nonce"),
            scope=" ".join(dict.fromkeys(["openid", *(config.scopes or usual)])),
        )
        return str(url)


def finish(config: SignOnConfig, callback: str, seed: str, code: str) -> OpenSessionRequest.Claims:
    """Exchange the code, and verify the ID token. Raises ClientError."""
    with _client(config, callback) as (client, provider):
        token = client.fetch_token(provider["token_endpoint"], code=code, code_verifier=derived(seed, "verifier"))
        keys = _usable_keys(_json(client, provider["jwks_uri"]))
        claims = verified(config, token, keys, derived(seed, "nonce"))
        groups, info = _find(claims, config.claim or "groups"), {}
        if (url := provider.get("userinfo_endpoint")) and (groups is None or "preferred_username" not in claims):
            # Some providers reject their own token at the userinfo endpoint. Ignore that if only the name is missing.
            with suppress(requests.RequestException, ValueError) if groups is not None else nullcontext():
                info = _user_info(client, url, claims["sub"])
        groups = _find(info, config.claim or "groups") if groups is None else groups
        return OpenSessionRequest.Claims(
            issuer=config.issuer,
            subject=str(claims["sub"]),
            name=user_name(info | claims),
            groups=[one for one in (groups if isinstance(groups, list) else [groups]) if isinstance(one, str)],
        )


def verified(config: SignOnConfig, token: Mapping[str, Any], keys: KeySet, nonce: str) -> dict[str, Any]:
    """Verify the ID token's signature, issuer, audience and nonce. Return its claims. Raises JoseError, ValueError."""
    if not isinstance(token.get("id_token"), str):
        raise ValueError("its answer has no ID token")
    # Ignore unknown header parameters (RFC 7515, 4), and allow a header large enough for a certificate chain.
    registry = JWSRegistry(algorithms=_ALGORITHMS, strict_check_header=False)
    registry.max_header_length = _MAX_HEADER
    decoded = jwt.decode(token["id_token"], keys, registry=registry)
    claims = CodeIDToken(
        decoded.claims,
        decoded.header,
        {"iss": {"essential": True, "value": config.issuer}, "aud": {"essential": True, "value": config.client_id}},
        {"nonce": nonce, "client_id": config.client_id, "access_token": token.get("access_token")},
    )
    claims.validate(leeway=_LEEWAY)
    return dict(claims)


def _usable_keys(listed: Mapping[str, Any]) -> KeySet:
    """Import the provider's keys, ignoring any that are not understood (RFC 7517, 5)."""
    keys = []
    for one in listed["keys"]:
        with suppress(JoseError, ValueError, KeyError, TypeError):
            keys.append(import_key(one))
    return KeySet(keys)


def _user_info(client: OAuth2Session, url: str, subject: str) -> dict[str, Any]:
    info: dict[str, Any] = _json(client, url, with_token=True)
    # OpenID Connect Core, 5.3.2.
    if info.get("sub") != subject:
        raise ValueError("its user info is about another user")
    return info


def user_name(claims: Mapping[str, Any]) -> str:
    """Choose a user name from the claims: `preferred_username`, else `email`.

    If neither is a valid user name, try both again with invalid characters replaced, and finally `sub`.
    """
    names = [str(claims[key]) for key in ("preferred_username", "email") if claims.get(key)]
    names += [re.sub(r"[^a-zA-Z0-9_.@-]", "_", one).lstrip("_.@-")[:63] for one in (*names, str(claims["sub"]))]
    return next((name for name in names if not name_refusal(name)), "")


def _find(claims: Mapping[str, Any], name: str) -> Any:
    """Look up a claim by its full name (which may be a URL), or else by a dotted path such as realm_access.roles."""
    if name in claims:
        return claims[name]
    first, _, rest = name.partition(".")
    return _find(claims[first], rest) if isinstance(claims.get(first), dict) else None


class _Roots(HTTPAdapter):
    """An HTTP adapter that trusts the system's root CAs, and also `root` if it is given."""

    def __init__(self, root: str) -> None:
        tls.relax_libraries()
        self._context = tls.client_context()
        if root:
            self._context.load_verify_locations(cadata=root)
        super().__init__()

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {**pool, "ssl_context": self._context}


@contextmanager
def _client(config: SignOnConfig, callback: str) -> Iterator[tuple[OAuth2Session, dict[str, Any]]]:
    """Yield a client and the provider's discovery document. Any failure in the block becomes a ClientError."""
    try:
        with OAuth2Session(
            config.client_id,
            config.client_secret or None,
            redirect_uri=callback,
            code_challenge_method="S256",
            default_timeout=_TIMEOUT,
        ) as client:
            client.mount("https://", _Roots(config.root))
            # Disable plain HTTP, even for redirects: these connections carry the keys and the client secret.
            client.adapters.pop("http://").close()
            provider = _json(client, f"{config.issuer.rstrip('/')}/.well-known/openid-configuration")
            if provider.get("issuer") != config.issuer:
                raise ValueError(f"it calls itself {provider.get('issuer')!r}, which --oidc-issuer must match exactly")
            if missing := [name for name in _ENDPOINTS if not str(provider.get(name)).startswith("https://")]:
                raise ValueError(f"its {missing[0]} is no https:// URL")
            methods = provider.get("token_endpoint_auth_methods_supported") or ["client_secret_basic"]
            if config.client_secret and "client_secret_basic" not in methods:
                client.token_endpoint_auth_method = "client_secret_post"
            yield client, provider
    except (requests.RequestException, AuthlibBaseError, JoseError, OSError, ValueError, KeyError, TypeError) as error:
        raise ClientError(f"single sign-on with {config.issuer} has failed: {error}") from None


def _json(client: OAuth2Session, url: str, with_token: bool = False) -> Any:
    answer = client.request("GET", url, withhold_token=not with_token)
    answer.raise_for_status()
    if not isinstance(found := answer.json(), dict):
        raise ValueError(f"{url} has no JSON object")
    return found
