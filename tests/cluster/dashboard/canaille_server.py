"""Canaille, a real OpenID provider, with one client and some users in memory. Run by the Python of .cache/canaille.

Arguments: HOST:PORT, the folder of its cert.pem and key.pem, the client's redirect URI, and NAME=GROUP for each user.
"""

import sys

from canaille import create_app
from canaille.app import models
from joserfc.jwk import RSAKey
from werkzeug.serving import make_server


def main(address: str, folder: str, callback: str, *users: str) -> None:
    keys = [RSAKey.generate_key(2048, auto_kid=True).as_dict(private=True)]
    app = create_app(
        {
            "SECRET_KEY": "for tests",
            "SERVER_NAME": address,
            "PREFERRED_URL_SCHEME": "https",
            # With htmx, the validation request of a field races with the submission of its form.
            "CANAILLE": {"DATABASE": "memory", "HTMX": False},
            "CANAILLE_OIDC": {"ACTIVE_JWKS": keys},
        }
    )
    with app.app_context():
        client = models.Client(
            client_id="flota",
            client_secret="the client's secret",
            client_name="flota",
            redirect_uris=[callback],
            grant_types=["authorization_code"],
            response_types=["code"],
            scope=["openid", "profile", "email", "groups"],
            token_endpoint_auth_method="client_secret_basic",
        )
        app.backend.save(client)
        client.audience = [client]
        app.backend.save(client)
        for name, _, group in (one.partition("=") for one in users):
            user = models.User(user_name=name, family_name=name, emails=[f"{name}@corp.test"], password=f"{name}-word")
            app.backend.save(user)
            app.backend.save(models.Group(display_name=group, members=[user]))
    host, _, port = address.rpartition(":")
    server = make_server(host, int(port), app, threaded=True, ssl_context=(f"{folder}/cert.pem", f"{folder}/key.pem"))
    print("ready", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
