"""`route explain`, `route retry`, and what a deploy says about routes."""

import copy
import json
import shlex
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from flota.manager.certificates.settings import settings_of
from flota.manager.controllers.acme import records
from flota.manager.controllers.acme.plan import Failure
from flota.specs.rollout.lifecycle import is_started_and_healthy
from flota.specs.routing.reverse_proxy import CERTIFICATE, PURPOSE
from tests.certificates import certificate_for
from tests.unit.cli.conftest import Flota, Ran
from tests.unit.cli.daemon import Daemon
from tests.unit.cli.stacks import UNCHANGED, deploy, write
from tests.unit.manager.problems.support import found

HOST = "shop.example.com"
ACME = ("swarm", "update", "--acme-email", "ops@example.com")


def create(flota: Flota, *argv: str, name: str = "web") -> Ran:
    ran = flota("service", "create", "--detach", "--no-resolve-image", "--name", name, *argv, "busybox")
    assert ran.status == 0, ran.err
    return ran


def explained(flota: Flota, url: str = HOST) -> dict[str, str]:
    return json.loads(flota("route", "explain", "--format", "json", url).out)


@pytest.fixture
def store_certificate(flota: Flota, tmp_path: Path) -> Callable[[str, bytes], None]:
    def store(name: str, pem: bytes) -> None:
        (tmp_path / name).write_bytes(pem)
        assert flota("secret", "create", "--label", f"{PURPOSE}={CERTIFICATE}", name, str(tmp_path / name)).status == 0

    return store


def record_failure(swarm: Daemon, host: str, failure: Failure, served_request: float = 0.0) -> None:
    """Write what the certificate loop writes after a failed attempt."""
    store = swarm.cluster.store
    digest = settings_of(store).digest
    swarm.run(store.update(lambda tx: records.set_failure(tx, host, failure, digest, served_request)))
    service_id = swarm.cluster.service("web").id
    swarm.run(store.update(partial(records.tell, service_id=service_id, problems={host: failure.why})))


def failure_of(swarm: Daemon, host: str) -> Failure:
    store = swarm.cluster.store
    return records.failures_of(store.cluster, settings_of(store).digest)[host]


@pytest.mark.parametrize("host", [HOST, "*.example.com"])
def test_each_report_of_a_failed_order_names_the_command_for_a_new_attempt(
    swarm: Daemon, flota: Flota, host: str
) -> None:
    create(flota, "--route", host)
    assert "--acme-email" in flota("route", "retry", host).err
    flota(*ACME)
    assert "nothing to retry" in flota("route", "retry", host).out
    assert "Issuance" not in explained(flota)
    now = swarm.cluster.clock.now()
    record_failure(swarm, host, Failure(9, now, "no such name", earlier=(now - 9000, now - 8000)))
    [problem] = swarm.run(found(swarm.cluster.store, now, "certificate-missing"))
    advice = problem.fix
    assert f"no such name; {advice}" in flota("service", "ps", "web").err
    assert explained(flota)["Issuance"] == f"the last attempt failed: no such name; {advice}"
    assert flota(*shlex.split(advice.partition("flota ")[2])).out == f"A new attempt for {host} begins now.\n"
    assert failure_of(swarm, host).again_at <= swarm.cluster.clock.now()
    assert "no route has the host 'other.org'" in flota("route", "retry", "other.org").err


def test_a_request_waits_for_the_hourly_limit_and_outlasts_an_earlier_attempt(swarm: Daemon, flota: Flota) -> None:
    create(flota, "--route", HOST)
    flota(*ACME)
    now = swarm.cluster.clock.now()
    failure = Failure(1, now, "no", earlier=(now - 1200, now - 600, now - 300))
    record_failure(swarm, HOST, failure)
    assert "begins in 40 min" in flota("route", "retry", "Shop.example.com.").out
    record_failure(swarm, HOST, failure)
    requested_at = failure_of(swarm, HOST).requested_at
    assert requested_at, "the attempt began before the request"
    record_failure(swarm, HOST, failure, requested_at)
    assert not failure_of(swarm, HOST).requested_at


def test_failures_that_an_earlier_release_has_counted_leave_one_attempt(swarm: Daemon, flota: Flota) -> None:
    create(flota, "--route", HOST)
    flota(*ACME)
    now = swarm.cluster.clock.now()
    record_failure(swarm, HOST, Failure(3, now, "no"))
    assert "begins now" in flota("route", "retry", HOST).out
    previous = failure_of(swarm, HOST)
    record_failure(swarm, HOST, Failure(1, now, "no").after(previous), previous.requested_at)
    assert "begins in 60 min" in flota("route", "retry", HOST).out


def test_explain_names_the_newer_secret_and_the_fallback_of_another_key_type(
    swarm: Daemon, flota: Flota, store_certificate: Callable[[str, bytes], None]
) -> None:
    create(flota, "--route", HOST)
    now = datetime.now(UTC)
    for name in ("b", "c", "a"):
        store_certificate(name, certificate_for(HOST, now=now))
        assert explained(flota)["Certificate"].startswith(f"{name}, ")
    store_certificate("shorter", certificate_for(HOST, days=(-1, 6), now=now))
    assert "Fallback" not in explained(flota)
    store_certificate("rsa", certificate_for(HOST, rsa_bits=2048, now=now))
    lines = explained(flota)
    assert (lines["Certificate"].partition(",")[0], lines["Fallback"].partition(",")[0]) == ("a", "rsa")


def test_explain_shows_missing_tasks_and_the_closed_port_of_its_route(working: Daemon, flota: Flota) -> None:
    store = working.cluster.store
    create(flota, "--route", f"{HOST},port=80", "--route", f"{HOST}/api,port=81", "--route", "old.org,redirect=a.org")
    working.until(lambda: any(map(is_started_and_healthy, store.tasks)))
    assert explained(flota).keys() == {"Route", "Service", "Certificate", "Request", "Guards"}

    working.stop_work()
    [task] = map(copy.deepcopy, store.tasks)
    node = copy.deepcopy(store.nodes.get(task.node_id))
    task.status.container.listening_ports[:] = [81, 8080]
    node.description.silent_ports[task.id] = 80
    for changed in (task, node):
        working.run(working.cluster.put(changed))
    assert explained(flota)["Port"].startswith("closed in 1 of 1 tasks (open: 81, 8080); no program listens at port 80")
    assert "Port" not in explained(flota, f"{HOST}/api")

    flota("service", "scale", "--detach", "web=3")
    assert explained(flota)["Tasks"] == "1 of 3 are ready: flota service ps web"
    assert "Tasks" not in explained(flota, "old.org"), "a redirect needs no task"
    flota("service", "stop", "--detach", "web")
    assert explained(flota)["Tasks"] == "none: the service is stopped"
    create(flota, "--route", "none.org", "--replicas", "0", name="none")
    assert explained(flota, "none.org")["Tasks"] == "none: the service has no replicas"


@pytest.mark.parametrize(
    ("settings", "route", "certificate", "label"),
    [
        (ACME, "*.example.com", "", "Warning:"),
        (ACME, "*.example.com", "other.org", "Warning:"),
        # The user may want nothing but HTTP.
        ((), "*.example.com", "", "Note:"),
        (ACME, "*.example.com,plain", "", "Note:"),
        # These get a certificate, have one, or need none.
        (ACME, HOST, "", ""),
        ((*ACME, "--acme-dns-command", "/bin/dns"), "*.example.com", "", ""),
        ((*ACME, "--acme-dns-provider", "hetzner"), "*.example.com", "", ""),
        ((*ACME, "--internal-domain", "example.com"), "*.example.com", "", ""),
        (ACME, "*.example.com", "*.example.com", ""),
        (ACME, "*.example.com", HOST, ""),
        (ACME, "*.example.com,protocol=passthrough", "", ""),
    ],
)
def test_a_wildcard_that_can_get_no_certificate_says_so(
    swarm: Daemon,
    flota: Flota,
    store_certificate: Callable[[str, bytes], None],
    settings: tuple[str, ...],
    route: str,
    certificate: str,
    label: str,
) -> None:
    if settings:
        assert flota(*settings).status == 0
    if certificate:
        store_certificate("own", certificate_for(certificate))
    lines = [line for line in create(flota, "--route", route).err.splitlines() if "gets no certificate" in line]
    assert [line.split()[0] for line in lines] == ([label] if label else [])


def test_a_stack_may_bring_the_certificate_of_its_wildcard(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    flota(*ACME)
    text = "services: {web: {image: web, x-flota: {routes: ['*.example.com']}}}\n"
    assert "the wildcard *.example.com gets no certificate" in deploy(flota, write(tmp_path, text), "--dry-run").err
    (tmp_path / "pem").write_bytes(certificate_for("*.example.com"))
    text += f"secrets: {{pem: {{file: pem, labels: {{{PURPOSE}: {CERTIFICATE}}}}}}}"
    assert "gets no certificate" not in deploy(flota, write(tmp_path, text), "--dry-run").err


def test_an_http_route_that_takes_the_tls_of_a_passthrough_is_reported(swarm: Daemon, flota: Flota) -> None:
    assert "gets no connections" not in create(flota, "--route", f"{HOST},protocol=passthrough").err
    assert "gets no connections" not in create(flota, "--route", "*.example.com", name="others").err
    assert "Unused" not in explained(flota)
    warning = f"the passthrough route of {HOST} gets no connections"
    assert warning in create(flota, "--route", f"{HOST}/api", name="api").err
    assert explained(flota, f"{HOST}/api")["Unused"].startswith(f"the passthrough route of {HOST}")
    assert "Unused" not in explained(flota, f"http://{HOST}/api")


NAMING = """
services:
  web: {image: web, deploy: {replicas: 0}, x-flota: {routes: ["shop.example.com,error-page=page,users=staff"]}}
configs:
  page: {content: CONTENT, labels: {flota.front-door: page}}
secrets:
  staff: {file: staff, labels: {flota.front-door: users}}
"""


@pytest.mark.parametrize("is_name_taken", [False, True])
def test_a_route_names_a_page_and_users_by_their_keys_in_the_file(
    working: Daemon, flota: Flota, tmp_path: Path, is_name_taken: bool
) -> None:
    users = write(tmp_path, "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "staff")
    take_name = partial(flota, "config", "create", "--label", f"{PURPOSE}=page", "page", str(users))

    def deployed(content: str) -> tuple[str, str]:
        ran = deploy(flota, write(tmp_path, NAMING.replace("CONTENT", content)))
        assert ran.status == 0, ran.err
        [route] = working.cluster.service("shop_web").spec.routes
        return route.error_page, route.users_secret

    if is_name_taken:
        take_name()
    assert deployed("first") == ("page" if is_name_taken else "shop_page", "shop_staff")
    assert UNCHANGED in deploy(flota, tmp_path / "compose.yml").out
    # An object that takes the name later does not take the route.
    take_name()
    assert deployed("second") == ("page" if is_name_taken else "shop_page.2", "shop_staff")
    assert flota("stack", "rollback", "shop").status == 0
    assert working.cluster.service("shop_web").spec.routes[0].error_page == ("page" if is_name_taken else "shop_page")


def test_credentials_for_dns_must_be_readable(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    create = ("secret", "create", "--label", "flota.front-door=dns", "dns", str(file := tmp_path / "dns.env"))
    file.write_text("TOKEN=example\r\n", "utf-16")
    refused = flota(*create)
    assert (refused.status, "it is not text in UTF-8" in refused.err) == (1, True)
    file.write_text("TOKEN=example\r\n", "utf-8")
    assert flota(*create).status == 0


def test_a_dns_provider_replaces_a_command_and_keeps_its_last_secret(
    swarm: Daemon, flota: Flota, tmp_path: Path
) -> None:
    assert flota(*ACME, "--acme-dns-command", "/bin/dns").status == 0
    assert "allowed are aliyun, " in flota(*ACME, "--acme-dns-provider", "nobody").err
    assert "add --acme-dns-command ''" in flota(*ACME, "--acme-dns-provider", "ovh").err
    assert flota(*ACME, "--acme-dns-provider", "ovh", "--acme-dns-command", "").status == 0
    (file := tmp_path / "dns.env").write_text("A=b")
    for name, status in (("old", 1), ("new", 0)):
        assert flota("secret", "create", "--label", "flota.front-door=dns", name, str(file)).status == 0
        assert flota("secret", "rm", "old").status == status
