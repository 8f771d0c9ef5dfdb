"""Any certificate in certs.d is trusted, whether it is a root or not."""

import datetime
import socket
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from flota.worker.images.errors import RegistryUnavailable
from flota.worker.images.registry.configuration import Endpoint, with_ranges
from flota.worker.images.registry.trust import contexts
from flota.worker.images.store import ImageStore
from tests.unit.worker.images.making import MadeImage, tar
from tests.unit.worker.images.odd_registry import AUTH, odd_registry

HOST = "registry.test"
PEM = serialization.Encoding.PEM


def issue(name, issuer=None):
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={name}")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    signer = issuer[0].subject if issuer else subject
    made = x509.CertificateBuilder(signer, subject, key.public_key(), x509.random_serial_number(), now - day, now + day)
    made = made.add_extension(x509.BasicConstraints(name != HOST, None), True)
    made = made.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False)
    return made.sign(issuer[1] if issuer else key, hashes.SHA256()), key


def test_a_root_intermediate_or_leaf_certificate_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = issue("root")
    issuer = issue("issuer", root)
    server = issue(HOST, issuer)
    key = server[1].private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "server.pem").write_bytes(server[0].public_bytes(PEM) + issuer[0].public_bytes(PEM) + key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "none"))
    trusted = tmp_path / ".config/containers/certs.d" / HOST
    trusted.mkdir(parents=True)
    (trusted / "empty.crt").touch()

    with odd_registry(tls) as registry:

        def connect(certificate: x509.Certificate) -> None:
            (trusted / "new").write_bytes(certificate.public_bytes(PEM))
            (trusted / "new").replace(trusted / "ca.crt")
            with socket.create_connection(tuple(registry.address.split(":"))) as plain:
                contexts(HOST, insecure=False)[0].wrap_socket(plain, server_hostname=HOST).close()

        for certificate, _ in (root, issuer, server):
            connect(certificate)
        with pytest.raises(ssl.SSLCertVerificationError):
            connect(issue("issuer", root)[0])


@pytest.mark.needs("root")
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_the_accepted_one_of_several_client_certificates_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version
) -> None:
    def write(file: Path, made) -> Path:
        file.write_bytes(made[0].public_bytes(PEM))
        key = made[1].private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        file.with_suffix(".key").write_bytes(key)
        return file

    ours, image = issue("ours"), MadeImage([tar([("x", b"x")])])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(write(tmp_path / "server.cert", issue(HOST)), tmp_path / "server.key")
    tls.load_verify_locations(write(tmp_path / "ours.cert", ours))
    tls.verify_mode, tls.maximum_version = ssl.CERT_REQUIRED, version
    monkeypatch.setenv("HOME", str(tmp_path))
    store = ImageStore(tmp_path / "images")
    await store.start()
    try:
        with odd_registry(tls) as registry:
            registry.put(image)
            place = tmp_path / ".config/containers/certs.d" / registry.address
            place.mkdir(parents=True)
            for name in "ac":
                write(place / f"{name}.cert", issue(name, issue("theirs")))
            with pytest.raises(RegistryUnavailable):
                await store.check(registry.address, AUTH)
            write(place / "b.cert", issue("b", ours))
            assert (await store.pull(f"{registry.address}/app:1")).id == image.id
    finally:
        await store.stop()


def test_insecure_registries_can_be_given_as_address_ranges() -> None:
    for host, is_insecure in (("10.1.2.3:5000", True), ("[fd00::1]", True), ("11.0.0.1", False)):
        assert with_ranges(Endpoint(host, "app"), ["a.test", "10.0.0.0/8", "fd00::/8"]).insecure == is_insecure
