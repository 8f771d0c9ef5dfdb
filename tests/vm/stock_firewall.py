"""The check of `stock` with real ufw. It comes last, because it removes the service `web` and leaves ufw enabled."""

import re
import shlex
import tempfile
from functools import partial

from tests.vm.adding import expect
from tests.vm.debian import ROOT, Wrong, run
from tests.vm.stock_checks import StockSwarm, fetch, until

COMPOSE_FILE = ROOT / "stacks/examples/hello/compose.yml"
NODE_PORTS = "2377,7946:7961"
SERVER = '--change \'CMD ["/bin/busybox", "httpd", "-f", "-h", "/etc"]\' --change \'STOPSIGNAL SIGKILL\''


def firewall(swarm: StockSwarm) -> None:
    """ufw closes the port of README's first deploy, and the command that the deploy prints opens it."""
    manager, worker = swarm.nodes
    manager.sh("apt-get update -qq; DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends ufw")
    rules = ("22/tcp", f"proto udp from {worker.address}", f"proto tcp from {worker.address} to any port {NODE_PORTS}")
    manager.sh("".join(f"ufw allow {rule}; " for rule in rules) + "ufw --force enable")
    until("status lists the closed port of web", lambda: "ufw" in swarm.flota("status"))
    swarm.flota("service rm web")
    _import_web_server(swarm)

    manager.sh(f"printf %s {shlex.quote(COMPOSE_FILE.read_text())} >compose.yml")
    printed = manager.sh("flota stack deploy --detach --resolve-image never -c compose.yml hello 2>&1")
    printed = " ".join(printed.split())
    swarm.transcript.say(f"  {printed}")
    expect(printed, "port 8080/tcp is closed", f"ufw on {manager.name}", "ufw allow 8080/tcp")

    url = f"http://{manager.address}:8080/hostname"
    until("the node itself gets the page", partial(manager.sh, "wget -qO- -T 30 -t 1 http://localhost:8080/hostname"))
    until("a node without a firewall answers", partial(fetch, f"http://{worker.address}:8080/hostname"))
    try:
        fetch(url)
    except Wrong as wrong:
        # ufw drops the packets, so curl times out.
        expect(str(wrong), "(28)")
    else:
        raise Wrong("the port answers a client that ufw denies")

    manager.sh(re.findall(r"ufw allow \S+", printed)[0])
    until("the opened port answers", partial(fetch, url))


def _import_web_server(swarm: StockSwarm) -> None:
    """No registry is in reach, so each machine gets a web server with the name nginx."""
    with tempfile.NamedTemporaryFile(suffix=".tar") as archive:
        run("tar", "-chf", archive.name, "-C", "/", "bin/busybox")
        for node in swarm.nodes:
            node.flota(f"image import {SERVER} {archive.name} nginx")
