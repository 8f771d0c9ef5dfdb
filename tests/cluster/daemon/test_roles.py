"""Role × action: ordinary commands and webhooks against a running manager."""

import json
import re
import shlex
import ssl
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from flota.cli.main import main
from tests.cluster.waiting import wait_until

# From the least to the most powerful. `shop` is an operator of the stack shop.
ROLES = {
    "viewer": "--role viewer",
    "shop": "--role operator --stack shop",
    "operator": "--role operator",
    "admin": "--role admin",
}
NEW = "service create -d --no-resolve-image --replicas 0"
SET = "service update -d --no-resolve-image"
BANK, SHOP = (f"--label com.docker.stack.namespace={stack}" for stack in ("bank", "shop"))
SETUP = f"""
    secret create {BANK} bank_key $FILE
    secret create --label flota.shared-with=shop common_key $FILE
    secret create --label flota.front-door=dns dns $FILE
    config create {BANK} bank_conf $FILE
    network create {BANK} bank_net
    network create proxy
    service create -d --name bank_web {BANK} --network proxy --stop-grace-period 0s -p mode=host,published=8081,target=80 --mount src=ledger,dst=/data busybox:latest sleep 600
    {NEW} --name bank_site {BANK} --route bank.example.com busybox
    {NEW} --name shop_agent {SHOP} --mount type=bind,src=/srv,dst=/srv busybox
    {NEW} --name shop_former {SHOP} --privileged busybox
    {SET} --no-privileged shop_former
    volume create --opt type=none --opt o=bind --opt device=/srv srv
    volume create {BANK} bank_spare
"""  # noqa: E501
# Columns: the lowest role that may run the command | the error for the next lower role | the command.
TABLE = f"""
    viewer   | | service ps bank_web
    viewer   | | image ls --all-nodes
    shop     | needs the role operator | system df
    shop     | needs the role operator | network create spare
    shop     | needs the role operator | network prune --force
    shop     | needs the role operator | secret create key $FILE
    shop     | needs the role operator | config create conf $FILE
    shop     | needs the role operator | network create net
    shop     | needs the role operator | volume create --node m1 cache
    shop     | needs the role operator | {NEW} --name web --secret key --secret common_key --config conf --network net --network proxy --mount src=data,dst=/data -p 8080:80 --route shop.example.com busybox
    shop     | needs the role operator | {SET} --env-add A=1 web
    shop     | needs the role operator | service rollback -d web
    shop     | needs the role operator | service rebalance
    shop     | needs the role operator | service rm web
    shop     | needs the role operator | secret rm key
    shop     | needs the role operator | volume rm --node m1 cache
    shop     | needs the role operator | volume prune --node m1 --all --force
    shop     | needs the role operator | service restart -d shop_agent
    shop     | needs the role operator | service stop -d shop_agent
    shop     | needs the role operator | service scale -d shop_agent=1
    operator | bank_site is of the stack bank | {NEW} --route a.example.com,auth=http://bank_site busybox
    operator | bank_key is of the stack bank | {NEW} --secret bank_key busybox
    operator | bank_conf is of the stack bank | {NEW} --config bank_conf busybox
    operator | bank_net is of the stack bank | {NEW} --network bank_net busybox
    operator | ledger is of the stack bank | {NEW} --mount src=ledger,dst=/data busybox
    operator | is of the stack bank | {NEW} --route bank.example.com/login busybox
    operator | is of the stack bank | {NEW} -p mode=host,published=8081,target=80 busybox
    operator | is of the stack bank | {NEW} --network name=proxy,alias=bank_web busybox
    operator | the name bank_db is of the stack bank | {NEW} --name bank_db busybox
    operator | for the reverse proxy | {NEW} -p 443:443 busybox
    operator | bank_site is of the stack bank | {SET} --env-add A=1 bank_site
    operator | bank_site is of the stack bank | service rebalance bank_site
    operator | is of the stack bank | task kill --signal WINCH bank_web.1
    operator | is of the stack bank | exec bank_web.1 true
    operator | bank_spare is of the stack bank | volume rm --node m1 bank_spare
    operator | bank_site is of the stack bank | service rm bank_site
    admin    | a bind mount needs | {NEW} --mount type=bind,src=/srv,dst=/srv busybox
    admin    | a path of the node | {NEW} --mount src=srv,dst=/srv busybox
    admin    | a socket of the node | {NEW} --log-driver syslog --log-opt syslog-address=unix:///srv/log busybox
    admin    | the host's network | {NEW} --network host busybox
    admin    | the reverse proxy's secret dns | {NEW} --secret dns busybox
    admin    | images between nodes | {NEW} -p 7953:80 busybox
    admin    | has a bind mount, so a change of image | {SET} --image busybox:other shop_agent
    admin    | has a bind mount, so a change of routes | {SET} --route-add * shop_agent
    admin    | a privileged container | service rollback -d shop_former
    admin    | flota.front-door=dns | secret create --label flota.front-door=dns dns2 $FILE
    admin    | flota.front-door=dns | secret rm dns2
    admin    | flota.shared-with | secret create --label flota.shared-with=* mine $FILE
    admin    | driver options | volume create --node m1 --opt type=tmpfs --opt device=tmpfs scratch
    admin    | pruning images needs the role admin | image prune --force --all-nodes
    admin    | exec --privileged needs the role admin | exec --privileged bank_web.1 true
    admin    | updating a node needs the role admin | node update --label-add a=b m1
"""  # noqa: E501
DASHBOARD = 8443


class Users:
    """Runs commands in this process, which saves the start of 150 interpreters."""

    def __init__(self, manager, folder, capfd, monkeypatch):
        self.manager, self.folder, self._capfd, self._monkeypatch = manager, folder, capfd, monkeypatch
        (folder / "file").write_text("NAME=value\n")
        monkeypatch.setattr("flota.client.routing.route_hosts.look_up", lambda host: {manager.address})
        manager.flota("user", "create", "admin", str(folder / "admin"), "--role", "admin")
        for name in ("viewer", "shop", "operator"):
            self.must("admin", f"user create {name} {folder / name} {ROLES[name]}")

    def run(self, user, command):
        self._monkeypatch.setenv("FLOTA_CERT_PATH", str(self.folder / user))
        self._capfd.readouterr()
        words = shlex.split(command.replace("$FILE", str(self.folder / "file")))
        argv = ["--host", f"tcp://{self.manager.address}", *words]
        if words[0] == "exec":
            # `exec` needs real standard streams.
            done = self.manager.exec(["env", f"FLOTA_CERT_PATH={self.folder / user}", "flota", *argv], check=False)
            return done.returncode, done.stdout + done.stderr
        status = main(argv)
        said = self._capfd.readouterr()
        return status, said.out + said.err

    def must(self, user, command):
        status, said = self.run(user, command)
        assert status == 0, f"{user}: {command}: {said}"
        return said

    def audit(self, user):
        lines = self.must("admin", f"audit --user {user} --format json").splitlines()
        return [json.loads(line) for line in lines]

    def has_record(self, user, call, subject, result):
        return any(
            (record["Call"], record["Subject"]) == (call, subject) and result in record["Result"] and record["Address"]
            for record in self.audit(user)
        )

    def visit(self, user, path, form=None):
        """Return the dashboard's response body. With an empty `user`, send no client certificate, as a CI job would."""
        # The dashboard's certificate is self-signed.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        if user:
            tls.load_cert_chain(self.folder / user / "cert.pem", self.folder / user / "key.pem")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
        data = None if form is None else urllib.parse.urlencode(form).encode()
        try:
            with opener.open(f"https://{self.manager.address}:{DASHBOARD}{path}", data, timeout=30) as answer:
                return answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()
        except OSError as error:
            return str(error)


def check_table(users):
    for row in TABLE.strip().splitlines():
        least, refusal, command = (part.strip() for part in row.split("|"))
        below = list(ROLES)[: list(ROLES).index(least)]
        for user in below:
            status, said = users.run(user, command)
            assert status != 0, f"{user}: {command}"
            assert (refusal if user == below[-1] else f"user {user} ") in said, f"{user}: {command}: {said}"
        users.must(least, command)
    status, said = users.run("admin", f"{NEW} -p 2377:80 busybox")
    assert status != 0
    assert "it is needed for the managers" in said


def check_webhook(users):
    """Check that a webhook has its creator's permissions and is removed with that user."""
    users.must("shop", f"{NEW} --name shop_app busybox:latest")
    wait_until(lambda: 'name="csrf"' in users.visit("shop", "/services/shop_app"), "the dashboard", 60, 0.2)
    csrf = re.findall(r'name="csrf" value="([^"]*)', users.visit("shop", "/services/shop_app"))[0]

    def hook_of(service):
        return re.findall(r"/hooks/[\w-]+", users.visit("shop", f"/services/{service}/hook", {"csrf": csrf}))

    def call(hook):
        wait_until(lambda: "no such webhook" not in answer(hook), "the dashboard knows the webhook", 20, 0.1)
        return answers[-1]

    answers = []

    def answer(hook):
        answers.append(users.visit("", hook, {}))
        return answers[-1]

    assert not hook_of("bank_web")
    hook = hook_of("shop_app")[0]
    assert json.loads(call(hook)) == {"updated": True}
    assert users.has_record("shop", "UpdateService", "shop_app", "done")
    ways = users.must("admin", "audit --filter subject=shop_app --format {{.Call}}:{{.Via}}")
    assert ways.split()[-1] == "UpdateService:webhook"
    assert "CreateService:" in ways.split()
    users.must("admin", f"{SET} --image busybox:latest shop_agent")
    assert "has a bind mount, so a change of image" in call(hook_of("shop_agent")[0])
    users.must("admin", "user rm shop")
    wait_until(lambda: "no such webhook" in answer(hook), "the webhook is gone", 20, 0.1)


def check_values(users: Users) -> None:
    """The managers' server hides a stack's values and logs."""
    users.must("admin", f"{SET} --env-add MODE=hunter2 bank_site")
    for role in ROLES:
        assert ("hunter2" in users.must(role, "service inspect bank_site")) == (role in ("operator", "admin"))
        assert ("only the logs of shop" in users.run(role, "service logs bank_web")[1]) == (role == "shop")


def test_each_roles_permissions_are_enforced_and_audited(
    make_lab, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    m1 = make_lab(managers=1).nodes["m1"]
    users = Users(m1, tmp_path, capfd, monkeypatch)
    users.must("admin", f"swarm update --dashboard {DASHBOARD}")
    for command in SETUP.strip().splitlines():
        users.must("admin", command.replace("volume create", "volume create --node m1"))
    wait_until(lambda: users.run("admin", "task top bank_web.1")[0] == 0, "bank_web runs", 60, 0.2)
    wait_until(lambda: "srv" in users.must("admin", "volume ls"), "the node reports its volumes", 20, 0.2)

    check_values(users)
    check_table(users)
    check_webhook(users)

    assert "user shop was removed" in users.run("shop", "service rm shop_app")[1]
    users.run("admin", "exec nobody.1 true")
    for record in (
        ("shop", "CreateSecret", "key", "done"),
        ("viewer", "RemoveService", "web", "needs the role operator"),
        ("operator", "Exec", "bank_web.1", "needs the role admin"),
        ("admin", "Exec", "bank_web.1", "done"),
        ("admin", "Exec", "nobody.1", "no such task"),
    ):
        wait_until(lambda record=record: users.has_record(*record), f"the record {record}", 20, 0.2)
    wait_until(lambda: "was removed" in users.audit("shop")[-1]["Result"], "the removed user's record", 20, 0.2)
    assert [one["Call"] for one in users.audit("shop") if one["Subject"] == "key"] == ["CreateSecret", "RemoveSecret"]
