"""flota's listing of a bucket reaches what restic reaches, and a recovery does not depend on it."""

import ssl
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import AsyncMock

import pytest

from flota.admin.recovery import plan, target_contents
from flota.admin.recovery.inventory import State
from flota.integrations.restic import listing
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.repository import Repository
from flota.v1.backups_pb2 import BackupRepository, BackupSnapshot, BackupStatus, ListBackupsResponse
from flota.v1.objects_pb2 import Cluster, VolumeHome

KEYS = b"AWS_ACCESS_KEY_ID=backup\nAWS_SECRET_ACCESS_KEY=example\n"


class Bucket(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"<Result><CommonPrefixes><Prefix>volumes/data/</Prefix></CommonPrefixes></Result>")


@contextmanager
def serving(folder):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "s3.crt", folder / "s3.key")
    with HTTPServer(("127.0.0.1", 0), Bucket) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield f"s3:https://127.0.0.1:{server.server_port}/bucket"
        finally:
            server.shutdown()
            thread.join()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """Home-made authorities, which lack the key usage that a strict check requires, and a server's certificate."""
    folder = tmp_path_factory.mktemp("certificates")
    signed = ["-CA", "home.crt", "-CAkey", "home.key", "-addext", "subjectAltName=IP:127.0.0.1"]
    for name, more in (("home", []), ("other", []), ("s3", signed)):
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        command = ["openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-out", f"{name}.crt", *more]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return folder


@pytest.mark.parametrize("trusted", ["home", "s3", "other"])
async def test_a_private_authority_or_the_certificate_itself_is_trusted(certificates, monkeypatch, trusted):
    create = ssl.create_default_context

    def as_in_python_3_13(**options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    text = f"# Zürich\n{(certificates / f'{trusted}.crt').read_text()}"
    with serving(certificates) as url:
        access = BackupRepository(url=url, password=b"x", credentials=KEYS, server_keys=text)
        if trusted == "other":
            with pytest.raises(ResticError, match="certificate verify failed"):
                await listing.volume_names(access)
        else:
            assert await listing.volume_names(access) == ["data"]


@pytest.mark.parametrize(
    ("host", "is_direct"),
    [("127.0.0.2", True), ("::1", True), ("192.0.2.7", True), ("s3.example.org", True), ("198.51.100.1", False)],
)
def test_the_proxy_is_bypassed_as_by_restic(monkeypatch, host, is_direct):
    monkeypatch.setenv("https_proxy", "http://proxy.example.com")
    monkeypatch.setenv("no_proxy", "192.0.2.0/24, *.example.org")
    assert ("https" not in listing._proxies(host)) == is_direct


async def test_without_a_listing_a_recovery_reads_the_volumes_that_the_state_names(monkeypatch):
    monkeypatch.setattr(target_contents, "volume_names", AsyncMock(side_effect=ResticError("unknown proxy")))
    monkeypatch.setattr(
        Repository, "listing", AsyncMock(return_value=ListBackupsResponse(snapshots=[BackupSnapshot()]))
    )
    access = BackupRepository(url="s3:https://s3.example.org/bucket")
    state = State(
        Cluster(), {}, {}, [], [VolumeHome(name="data")], [], [BackupStatus(), BackupStatus(volume="old")], {}
    )
    targets = await plan._read_targets(state, access, "s3", {"s3": await target_contents.read_contents(access)})
    assert (sorted(targets["s3"].volumes), targets["s3"].unlisted) == (["data", "old"], "unknown proxy")
    with pytest.raises(ResticError):
        await target_contents.read_contents(BackupRepository(url="/nas"))
