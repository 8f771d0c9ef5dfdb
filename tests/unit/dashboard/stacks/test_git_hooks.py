"""The push webhook of a followed stack accepts what each git server sends."""

import base64
import hmac

from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.v1.control_pb2 import CreateSecretRequest
from flota.v1.following_pb2 import FollowStackRequest
from tests.simulation.orchestration.followed import Servers

KEY, BODY = bytes(range(32)), b'{"ref": "refs/heads/main"}'
SECRET = b"whsec_" + base64.b64encode(KEY)


def headers_of_servers(secret, key):
    plain = hmac.digest(secret, BODY, "sha256").hex()
    standard = base64.b64encode(hmac.digest(key, b"id-1.1700000000." + BODY, "sha256")).decode()
    return [
        {"X-Hub-Signature-256": f"sha256={plain}"},
        {"X-Gogs-Signature": plain},
        {"X-Gitlab-Token": secret.decode()},
        {"webhook-id": "id-1", "webhook-timestamp": "1700000000", "webhook-signature": f"v1,b2xk v1,{standard}"},
    ]


async def test_each_kind_of_signature_needs_the_right_secret(site):
    git, control, stub = Servers(), site.daemon.control, site.cluster.session.control
    git.push("services: {}")
    control.followed = FollowedStacks(site.daemon.operations, git, control.followers, lambda _: False)
    await stub.CreateSecret(CreateSecretRequest(spec={"annotations": {"name": "hook"}, "data": SECRET}))
    spec = {"url": "git://git.test/shop", "branch": "main", "webhook_secret": "hook"}
    await stub.FollowStack(FollowStackRequest(name="shop", spec=spec))
    for secret, key, status in ((SECRET, KEY, 202), (b"wrong", b"wrong", 404)):
        for headers in headers_of_servers(secret, key):
            async with site.client.post(site.url("/hooks/stacks/shop"), data=BODY, headers=headers) as answer:
                assert answer.status == status, headers
