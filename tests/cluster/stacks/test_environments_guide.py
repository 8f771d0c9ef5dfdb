"""Types docs/guides/environments.md: the admin's commands on a manager, and the pipeline's as the user `previews`."""

import json
import re
import shlex
import shutil
import socket
import ssl
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.cluster.mesh.web import own_address
from tests.cluster.reverse_proxy.bind import KEY, bind
from tests.cluster.reverse_proxy.pebble import pebble
from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.stacks.shell import run_line
from tests.cluster.waiting import wait_until
from tests.storm import image
from tests.vm.documents import steps

ROOT = Path(__file__).parents[3]
GUIDE, EXAMPLE = ROOT / "docs/guides/environments.md", ROOT / "stacks/examples/environments"
# The official image reads its password from a file. The application's page is a row of its database.
DOCKERFILES = {
    "postgres:17": """FROM postgres:17
ENTRYPOINT ["sh", "-c", "export POSTGRES_PASSWORD=$(cat $POSTGRES_PASSWORD_FILE); exec sh /entrypoint"]
""",
    "shop:1": """FROM postgres:17
COPY --chmod=755 page /app/cgi-bin/page
STOPSIGNAL SIGKILL
ENTRYPOINT ["busybox", "httpd", "-f", "-p", "8080", "-h", "/app"]
""",
}
PAGE = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
PGPASSWORD=$(cat $DATABASE_PASSWORD_FILE) psql -h $DATABASE_HOST -U postgres -Atc 'select name from shop' 2>&1
"""
EMPTY = 'relation "shop" does not exist'
# What the previews' user tries against production, and the answer.
ATTEMPTS = {
    "stack deploy -c compose.yml --env-file production.env production": "not the stack production",
    "stack rm --volumes --force production": "not the stack production",
    "stack rollback --to 1 production": "not the stack production",
    "service scale production_web=0": "is of the stack production",
    "service logs production_db": "may read only the logs of pr-*",
    "exec production_db cat /run/secrets/db": "is of the stack production",
    "run production_web true": "is of the stack production",
    "volume export -o data.tar production_data": "is of the stack production",
    "secret rm production_db": "is of the stack production",
    "service update --secret-add production_db pr-1_web": "is of the stack production",
    "service update --network-add production_default pr-1_web": "is of the stack production",
    "service update --mount-add source=production_data,target=/data pr-1_web": "is of the stack production",
    "service update --route-add shop.example.com/login pr-1_web": "is of the stack production",
    "service update --secret-add pr-2_db pr-1_web": "is of the stack pr-2",
    "service update --reserve-cpu 2 pr-1_web": "would reserve 2.9 CPUs, and the quota is 1",
    "user update previews --max-cpus 0": "needs the role admin",
}


def commands_under(heading):
    section = GUIDE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return [line for name, line in steps(section) if not name]


class Site:
    """A swarm of two nodes on which production and staging run."""

    def __init__(self, lab, folder):
        self.m1, self.folder = lab.nodes["m1"], folder
        shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True)
        compose = folder / "compose.yml"
        text = compose.read_text().replace("      update_config: {order: start-first}\n", "")
        compose.write_text(
            text.replace("deploy:\n", "deploy:\n      update_config: {monitor: 100ms, order: stop-first}\n")
        )
        (folder / "page").write_text(PAGE)
        self.m1.flota("image", "load", "-i", str(image.archive("guide")))
        for name, text in DOCKERFILES.items():
            (folder / "Dockerfile").write_text(text)
            self.m1.flota("image", "build", "--network", "none", "-t", name, str(folder))
        self.m1.flota("swarm", "update", "--internal-domain", "example.com")
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.succeed, commands_under("Give each environment its values")))
        (folder / "root.pem").write_text(self.m1.flota("swarm", "ca", "--internal"))
        self.fill("production", "shop.example.com")

    def type(self, line, **variables):
        plain = line.replace('"pr-$PR"', f"pr-{variables.get('PR')}")
        return run_line(self.m1, plain, self.folder, {"IMAGE": "shop", "TAG": "1", **variables})

    def succeed(self, line, **variables):
        done = self.type(line, **variables)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def curl(self, host):
        resolve = f"{host}:443:{self.m1.address}"
        return f"curl -sS -m 30 --cacert root.pem --resolve {resolve} https://{host}/cgi-bin/page 2>&1"

    def page(self, host):
        return self.type(self.curl(host)).stdout.strip()

    def await_page(self, host, text):
        def check():
            print(page := self.page(host))
            return text in page

        wait_until(check, f"{text} at {host}")

    def fill(self, stack, host):
        self.await_page(host, EMPTY)
        self.m1.flota(
            "exec", f"{stack}_db", "psql", "-U", "postgres", "-c", f"create table shop as select '{stack}' name"
        )

    def objects(self):
        lists = ("service ls", "secret ls", "network ls", "volume ls")
        names = {one: sorted(self.m1.flota(*one.split(), "--format", "{{.Name}}").split()) for one in lists}
        return names | {"routes": sorted(set(re.findall(r"\S+\.example\.com", self.m1.flota("route", "ls"))))}

    @contextmanager
    def visited(self, host):
        """Request the page throughout the block, and count the answers."""
        answers, stop = Counter(), self.folder / "stop"
        loop = f"until [ -e {shlex.quote(str(stop))} ]; do {self.curl(host)}; sleep 0.3; done"
        with ThreadPoolExecutor() as pool:
            visitor = pool.submit(run_line, self.m1, loop, self.folder, {}, timeout=900)
            try:
                yield answers
            finally:
                stop.touch()
        answers.update(visitor.result().stdout.splitlines())


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("haproxy", "curl")
def test_twenty_previews_come_and_go_beside_production(make_lab, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(HAPROXY), prepend=":")
    site = Site(make_lab(1, 1), tmp_path)
    create_user, share_hosts = commands_under("Prepare the swarm for previews")
    pipeline = {"FLOTA_HOST": "", "FLOTA_CREDENTIALS": site.succeed(create_user).strip()}
    site.succeed(share_hosts)
    site.await_page("pr-0.preview.example.com", "503")
    deploy, remove = commands_under("Deploy and remove a preview")
    before = site.objects()

    def come(number):
        site.succeed(deploy, PR=str(number), **pipeline)
        site.await_page(f"pr-{number}.preview.example.com", EMPTY)

    def go(number):
        site.succeed(remove, PR=str(number), **pipeline)

    def come_and_go(number):
        come(number)
        go(number)

    with site.visited("shop.example.com") as answers, ThreadPoolExecutor(5) as pool:
        list(pool.map(come, range(1, 6)))
        assert "would reserve 1.2 CPUs, and the quota is 1" in site.type(deploy, PR="6", **pipeline).stderr
        assert "1 of 1" in site.succeed("flota whoami", **pipeline)
        site.succeed("flota service scale production_web=4")
        tried = pool.map(lambda line: site.type(f"flota {line}", PR="1", **pipeline), ATTEMPTS)
        for (line, answer), done in zip(ATTEMPTS.items(), list(tried), strict=True):
            print(f"| `{line}` | {done.stderr.strip()} |")
            assert (bool(done.returncode), answer in done.stderr) == (True, True), line
        inspected = json.loads(site.succeed("flota service inspect production_web", **pipeline))
        assert "DATABASE_HOST=(hidden)" in inspected[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"]
        list(pool.map(go, range(1, 6)))
        list(pool.map(come_and_go, range(6, 21)))
    print(answers)
    assert list(answers) == ["production"]
    assert site.objects() == before
    assert "0 of 1" in site.m1.flota("user", "ls")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.needs("haproxy", "curl", "restic")
def test_staging_gets_the_data_of_production_and_keeps_its_own_password(make_lab, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(HAPROXY), prepend=":")
    site = Site(make_lab(1, 1), tmp_path)
    site.fill("staging", "staging.example.com")
    (tmp_path / "backups").mkdir()
    site.succeed("echo password | flota secret create backup-password -")
    site.succeed(f"flota backup target create --password-secret backup-password nas {tmp_path}/backups")
    site.succeed("flota service update --backup-add to=nas,schedule=@daily production_db")
    site.succeed("flota volume backup create production_data")
    *copy, set_password = commands_under("Refresh staging from production's backup")
    for line in copy:
        site.succeed(line)
    site.await_page("staging.example.com", "password authentication failed")
    site.succeed(set_password)
    assert site.page("staging.example.com") == site.page("shop.example.com") == "production"
    labels = json.loads(site.m1.flota("volume", "inspect", "staging_data"))[0]["Labels"]
    assert labels["com.docker.stack.namespace"] == "staging"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.needs("haproxy", "bind", "pebble")
def test_the_wildcard_certificate_is_obtained_and_renewed(make_lab, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(HAPROXY), prepend=":")
    m1 = make_lab(1, 0).nodes["m1"]
    here, alias = own_address(m1.address), "previews.challenges.example.net"
    m1.exec(["sh", "-c", f"echo nameserver {here} >/etc/resolv.conf"])
    credentials = dict(steps(GUIDE.read_text()))["dns.env"]
    (tmp_path / "dns.env").write_text(credentials.replace("192.0.2.53", here).replace(":KEY", f":{KEY}"))
    with (
        bind(tmp_path / "bind", here, 53) as names,
        pebble(tmp_path / "pebble", 60, here, resolver=f"{here}:53") as server,
    ):
        names.change("add", "_acme-challenge.preview.example.com", 1, "CNAME", f"{alias}.")
        context = ssl.create_default_context(cadata=server.signing_root().decode())

        def served():
            with (
                suppress(OSError),
                socket.create_connection((m1.address, 443), 10) as plain,
                context.wrap_socket(plain, server_hostname="pr-1.preview.example.com") as secure,
            ):
                return secure.getpeercert()

        flags = ("--acme-server", server.directory, "--acme-server-root", "-")
        m1.exec(["flota", "swarm", "update", *flags], input=server.root)
        setup, share_hosts = (
            commands_under("Set up validation by DNS"),
            commands_under("Prepare the swarm for previews")[1],
        )
        # The wildcard's parent name has a route too.
        for line in (*setup, share_hosts.replace("*.", "").replace("preview-hosts", "index"), share_hosts):
            done = run_line(m1, line, tmp_path, {})
            assert done.returncode == 0, f"{line}\n{done.stderr}"
        first = wait_until(served, "there is a certificate", 180)
        assert sorted(name for _, name in first["subjectAltName"]) == ["*.preview.example.com", "preview.example.com"]
        wait_until(lambda: served() not in (None, first), "it is renewed", 180)
        wait_until(lambda: not names.texts(alias), "the records are removed", 60)
        assert f"adding an RR at '{alias}' TXT" in (tmp_path / "bind/log").read_text()
        assert "has no replicas" not in m1.flota("status", "--all", check=False)
