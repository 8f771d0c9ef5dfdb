"""Rows for the reverse proxy and certificates."""

from tests.certificates import certificate_for
from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.waiting import wait_until

SERVER = "exec httpd -f -h /etc -p {port}"


@row("route-no-backend", IN_PROCESS, "scaled", "route scaled.test answers 503")
def scaled_to_zero(scene):
    scene.service("scaled", "--replicas", "0", "--route", "scaled.test", script=SERVER.format(port=80))
    yield


@row("route-no-backend", "services", "deaf", "no program listens at port 80.*service deaf", shows="no program listens")
def wrong_port(scene):
    scene.service("deaf", "--route", "deaf.test", script=SERVER.format(port=8080))
    yield
    scene.flota("service", "update", "--route-rm", "deaf.test", "--route-add", "deaf.test,port=8080", "deaf")


@row("route-misconfigured", IN_PROCESS, "closed", r"service closed: route .* is closed \(403\)", shows="absent@file")
def missing_middleware(scene):
    router = "traefik.http.routers.closed"
    labels = ("traefik.enable=true", f"{router}.rule=Host(`closed.test`)", f"{router}.middlewares=absent@file")
    labels += ("traefik.http.services.closed.loadbalancer.server.port=80",)
    scene.service("closed", *(f"--label={label}" for label in labels), script=SERVER.format(port=80))
    yield
    scene.flota("service", "update", "--label-rm", f"{router}.middlewares", "closed")


@row("route-misconfigured", IN_PROCESS, "usurper", "no route answers on port 80: service usurper")
def published_port_of_the_proxy(scene):
    scene.service("usurper", "-p", "80:8000", script=SERVER.format(port=8000))
    scene.service("hidden", "--route", "hidden.test", script=SERVER.format(port=80))
    yield


@row("proxy-down", IN_PROCESS, "swarm", "no node answers routes")
def no_proxy(scene):
    scene.service("routed", "--constraint", "node.hostname==m1", "--route", "a.test", script=SERVER.format(port=80))
    scene.flota("swarm", "update", "--front-door-constraint", "node.labels.none==such")
    scene.run_fix((yield), CONSTRAINT="node.hostname==m1")


@row(
    "floating-address-unassigned",
    "nodes",
    "192.0.2.9/24",
    "no node can hold the floating address",
    stage=1,
    shows="w5 +Down",
)
def floating_address(scene):
    w5 = scene.nodes["w5"]
    scene.flota("node", "update", "--availability", "active", "w5")
    interface = "ip link add lan type veth peer name lan-peer && ip link set lan up && ip link set lan-peer up"
    connect = ["sh", "-c", f"{interface} && ip address add 192.0.2.2/24 dev lan"]
    w5.exec(connect)
    wait_until(
        lambda: scene.flota("swarm", "update", "--floating-address", "192.0.2.9/24", check=False), "a subnet", step=1
    )
    scene.lab.kill("w5")
    scene.wait_until_down("w5")
    yield
    scene.lab.start("w5")
    w5.exec(connect)


def replace_certificate(scene, name, days):
    host, file = f"{name}.test", scene.folder / f"{name}.pem"

    def store():
        file.write_bytes(certificate_for(host, days=days))
        return scene.flota("secret", "create", "--label", "flota.front-door=certificate", name, str(file), check=False)

    # On a busy machine a short-lived certificate can expire before it is stored, and is then refused.
    wait_until(store, "the certificate is stored", 120)
    scene.service(name, "--route", host, script=SERVER.format(port=80))
    problem = yield
    file.write_bytes(certificate_for(host, days=(-1, 90)))
    scene.run_fix(problem, NAME=f"{name}-2", FILE=str(file))


@row("certificate-expires", IN_PROCESS, "ending", "certificate ending for ending.test ends")
def expiring_certificate(scene):
    yield from replace_certificate(scene, "ending", (-80, 1))


@row("certificate-invalid", IN_PROCESS, "ended", "certificate ended for ended.test expired")
def expired_certificate(scene):
    yield from replace_certificate(scene, "ended", (-80, 3 / 86400))


@row("certificate-missing", "nodes", "swarm", "dashboard at https://admin.corp.test does not answer", stage=1)
def dashboard_without_certificate(scene):
    # Otherwise the route starts a reverse proxy on every node of the largest lab.
    scene.flota("swarm", "update", "--front-door-constraint", "node.hostname==m1")
    scene.flota("dashboard", "--route", "admin.corp.test")
    scene.run_fix((yield), choose="--internal-domain", DOMAIN="corp.test")
