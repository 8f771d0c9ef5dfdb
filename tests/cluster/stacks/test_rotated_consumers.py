"""A rotation as containers and visitors see it. tests/unit/cli/test_rotation.py has the rules for each consumer."""

import base64
import json
import os
import socket
import ssl
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.certificates import certificate_for
from tests.cluster.reverse_proxy.loopback import APR1
from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS

pytestmark = [pytest.mark.timeout(400), pytest.mark.needs("haproxy", "docker")]
DOCKER = (str(TOOLS["docker"]), "-H", "unix:///run/flota/docker.sock")
SHOP = """
services:
  web:
    image: busybox:latest
    command: [sh, -c, "printf $$KEY >/variable; exec httpd -f -h /"]
    init: true
    environment: {KEY: '{{secret "key"}}'}
    secrets: [key]
    configs: [template]
    x-flota:
      routes:
        - web.test,port=80
        - tls.test,port=80
        - users.test,port=80,users=shop_staff
        - page.test,port=80,error-page=shop_page,maintenance
  labelled:
    image: busybox:latest
    command: httpd -f -h /
    init: true
    labels:
      traefik.http.routers.a.rule: Host(`users-file.test`)
      traefik.http.routers.a.middlewares: staff
      traefik.http.middlewares.staff.basicauth.usersfile: /run/secrets/staff
      traefik.http.routers.b.rule: Host(`middleware.test`)
      traefik.http.routers.b.middlewares: login@file
secrets:
  key: {file: ./key}
  staff: {file: ./staff, labels: {flota.front-door: users}}
  certificate: {file: ./certificate, labels: {flota.front-door: certificate}}
configs:
  template: {content: '{{secret "key"}}', template_driver: golang}
  page: {file: ./key, labels: {flota.front-door: page}}
  middlewares: {file: ./middlewares, labels: {flota.front-door: middlewares}}
"""
BLOG = """
version: "3.8"
services: {web: {image: "busybox:latest", secrets: [key], deploy: {replicas: 0}}}
secrets: {key: {external: true, name: shop_key}}
"""
# The old certificate expires later, so the proxy would prefer it.
CERTIFICATES = {"old": certificate_for("tls.test", days=(-1, 90)), "new": certificate_for("tls.test", days=(-1, 60))}


def get(address, host, path="/etc/hostname", user=""):
    login = base64.b64encode(f"{user}:secret".encode()).decode()
    with closing(HTTPConnection(address, timeout=30)) as connection:
        connection.request("GET", path, headers={"Host": host, "Authorization": f"Basic {login}"})
        response = connection.getresponse()
        return response.status, response.read().decode()


def admitted(address, host):
    return " ".join(user for user in ("old", "new") if get(address, host, user=user)[0] == 200)


def served(address):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with context.wrap_socket(socket.create_connection((address, 443), 30), server_hostname="tls.test") as connection:
        pem = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True)).encode()
    return " ".join(value for value, certificate in CERTIFICATES.items() if pem in certificate)


# Each consumer shows the deployed value, and no other.
CONSUMERS = {
    "mount": lambda address: get(address, "web.test", "/run/secrets/key")[1],
    "variable": lambda address: get(address, "web.test", "/variable")[1],
    "template": lambda address: get(address, "web.test", "/template")[1],
    "users": lambda address: admitted(address, "users.test"),
    "users file": lambda address: admitted(address, "users-file.test"),
    "middleware": lambda address: admitted(address, "middleware.test"),
    "error page": lambda address: get(address, "page.test")[1],
    "certificate": served,
}


def check_consumers(node, value):
    def has_value(read):
        try:
            return read(node.address) == value
        except OSError:
            return False

    for name, read in CONSUMERS.items():
        wait_until(lambda read=read: has_value(read), f"the {name} has the {value} value")


def deploy_with_docker(node, folder, stack):
    """Return the name of the version that the stack's service gets."""
    (folder / "blog.yml").write_text(BLOG)
    node.exec([*DOCKER, "stack", "deploy", "--resolve-image=never", "-c", str(folder / "blog.yml"), stack])
    [service] = json.loads(node.flota("service", "inspect", f"{stack}_web"))
    return service["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretName"]


def test_every_consumer_follows_a_rotation_and_its_rollback(make_lab, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{HAPROXY}")
    node = make_lab(1, 0).nodes["m1"]
    (tmp_path / "shop.yml").write_text(SHOP)
    for value, certificate in CERTIFICATES.items():
        user = f"{value}:{APR1}"
        (tmp_path / "key").write_text(value)
        (tmp_path / "staff").write_text(user)
        (tmp_path / "certificate").write_bytes(certificate)
        (tmp_path / "middlewares").write_text(
            json.dumps({"http": {"middlewares": {"login": {"basicAuth": {"users": [user]}}}}})
        )
        node.flota("stack", "deploy", "-c", str(tmp_path / "shop.yml"), "shop")
        check_consumers(node, value)
    assert deploy_with_docker(node, tmp_path, "blog") == "shop_key.2"
    node.flota("stack", "rollback", "--detach", "shop")
    check_consumers(node, "old")
    # An external name means the current version, but takes no service back.
    assert [deploy_with_docker(node, tmp_path, stack) for stack in ("wiki", "blog")] == ["shop_key", "shop_key.2"]
