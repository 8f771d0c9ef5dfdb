"""flota's reverse proxy compared with other proxies.

    python -m bench.routes.reverse_proxy [--costs] [--json] [--seconds 1]

Needs root, for a temporary network namespace, and Debian's haproxy, wrk, nghttp2-client and curl. nginx, Caddy and
Traefik are included if they are installed. All proxies run in front of the same three backend servers and are loaded in
turn. Each proxy may keep its backend connections alive, speaks HTTP/1.1 to them and has one thread per CPU, except
flota's with HAProxy 2.6. The backends are HAProxy too, and answer immediately.

Every proxy gets GET requests by HTTP/1.1. flota, Caddy and Traefik also get POST requests of 100 bytes, both methods by
HTTP/2 with TLS, and uploads from a distance (uploads.py).

Compare only ratios within a round. Prefer CPU time to requests per second, which background load affects. At the end,
the benchmark replaces the tasks ten times under load, and reports the time and the errors.

flota's proxy ("door" in the row names) is compared with two handwritten HAProxy configurations. `haproxy` only forwards
requests. `same` adds the features that flota gives every service: client address headers and retries of unanswered
requests. The goals are relative to `same`.

`--costs` measures the CPU cost of each per-request feature by removing it from flota's configuration.

A run has 15 rounds with 64 connections, and ratios vary by about 0.1 between runs. For retries, HAProxy copies its
buffer of 16 kB for each GET, HEAD and OPTIONS request; version 2.6 has no cheaper way.
"""

import argparse
import asyncio
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from bench.routes import uploads
from bench.workload import until
from flota.reverse_proxy.admin import process_id
from flota.reverse_proxy.configuration import Configuration, configuration
from flota.reverse_proxy.haproxy import Proxy, owner
from flota.reverse_proxy.model import State, Target
from flota.v1.routes_pb2 import HttpRoute
from tests.certificates import certificate_for

HOST, UPLOAD_HOST = "shop.example.com", "upload.example.com"
UPLOAD_PORT = 9100
PORTS = (9001, 9002, 9003)
CONNECTIONS = 64
ROUNDS = 15
# Row name → (comparison, goal).
GOALS = {
    "door_to_same": ("≥", 0.95),
    "same_to_door_cpu": ("≥", 0.95),
    "door_to_traefik_post_cpu": ("≤", 1.0),
    "door_to_best_upload": ("≤", 1.2),
    "change_ms": ("≤", 50.0),
    "errors": ("≤", 0.0),
}
_CACHE = Path(__file__).parents[2] / ".cache"
_PLACES = [*map(str, (_CACHE / "haproxy", _CACHE / "caddy", _CACHE / "traefik/bin")), "/usr/sbin", "/usr/bin"]
_TIMES = "defaults\n mode http\n timeout connect 2s\n timeout client 60s\n timeout server 60s\n"
_SERVERS = "".join(f" server s{port} 127.0.0.1:{port}\n" for port in PORTS)
_ADDRESSES = " ".join(f"127.0.0.1:{port}" for port in PORTS)
_PEM = "SCRATCH/certificate.pem"
_CERTIFICATE = certificate_for(HOST, UPLOAD_HOST)
_BY_HAND = {
    "haproxy": f"{_TIMES}frontend f\n bind 127.0.0.1:PORT\n default_backend b\nbackend b\n{_SERVERS}",
    "same": f"{_TIMES} retry-on conn-failure empty-response\n option redispatch 1\n"
    "frontend f\n bind 127.0.0.1:PORT\n"
    " http-request set-header X-Forwarded-For %[src]\n http-request set-header X-Real-IP %[src]\n"
    " http-request set-header X-Forwarded-Host %[req.hdr(host)]\n"
    " http-request set-header X-Forwarded-Port %[dst_port]\n"
    " http-request set-header X-Forwarded-Proto http unless { ssl_fc }\n"
    " http-request set-header X-Forwarded-Proto https if { ssl_fc }\n"
    f" use_backend b if {{ req.hdr(host) -i {HOST} }}\n"
    f"backend b\n http-request disable-l7-retry unless {{ method GET HEAD OPTIONS }}\n{_SERVERS}",
    "nginx": "daemon off; pid SCRATCH/pid; error_log /dev/null; worker_processes auto;\n"
    "events { worker_connections 4096; }\n"
    "http { access_log off; "
    + "".join(f"{kind}_temp_path SCRATCH/{kind}; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    + "upstream b { "
    + "".join(f"server 127.0.0.1:{port}; " for port in PORTS)
    + "keepalive 64; }\n"
    "server { listen 127.0.0.1:PORT; location / { proxy_pass http://b; proxy_http_version 1.1; "
    'proxy_set_header Connection ""; } } }\n',
    "caddy": "{\n admin off\n auto_https off\n}\n"
    f"http://:PORT {{\n reverse_proxy {_ADDRESSES}\n}}\n"
    f"https://{HOST}:SECURE {{\n tls {_PEM} {_PEM}\n reverse_proxy {_ADDRESSES}\n}}\n"
    f"https://{UPLOAD_HOST}:SECURE {{\n tls {_PEM} {_PEM}\n reverse_proxy 127.0.0.1:{UPLOAD_PORT}\n}}\n",
    "traefik": json.dumps({
        "tls": {"certificates": [{"certFile": _PEM, "keyFile": _PEM}]},
        "http": {
            "routers": {
                "plain": {"rule": f"Host(`{HOST}`)", "service": "shop"},
                "secure": {"rule": f"Host(`{HOST}`)", "service": "shop", "tls": {}},
                "upload": {"rule": f"Host(`{UPLOAD_HOST}`)", "service": "upload", "tls": {}},
            },
            "services": {
                name: {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{port}"} for port in ports]}}
                for name, ports in (("shop", PORTS), ("upload", [UPLOAD_PORT]))
            },
        },
    }),
}  # fmt: skip
_COMMANDS = {
    "nginx": ("-c",),
    "caddy": ("run", "--adapter", "caddyfile", "--config"),
    "traefik": (
        "--global.checkNewVersion=false", "--entryPoints.plain.address=127.0.0.1:PORT",
        "--entryPoints.secure.address=127.0.0.1:SECURE", "--providers.file.filename",
    ),
}  # fmt: skip
# The proxies that get all kinds of load.
_WITH_TLS = ("door", "caddy", "traefik")
# Kind of load → whether it uses HTTP/2 with TLS, and whether it is a POST.
_KINDS = {"post": (False, True), "h2": (True, False), "h2_post": (True, True)}
_UPLOADS = 3
# Each per-request feature of flota's proxy → a pattern for the configuration lines that implement it.
_PARTS = {
    "headers": "http-request set-header X-|tcp-request session set-var",
    "retries": "retry-on|option redispatch|http-request disable-l7-retry",
    "lookup": "http-request set-var|http-request deny",
    "leastconn": "balance leastconn",
}


class Peer(NamedTuple):
    """A running proxy. Its HTTPS port is 363 above its HTTP port, as 443 is above 80."""

    pid: int
    port: int

    @property
    def secure_port(self) -> int:
        return _secure(self.port)


def _secure(port: int) -> int:
    return port + 443 - 80


def program(name: str) -> str | None:
    """The path of a proxy's program, if it is installed."""
    return shutil.which(name if name in _COMMANDS else "haproxy")


def without(text: str, parts: Iterable[str]) -> str:
    """Return flota's proxy configuration without the given `_PARTS`, listening at the placeholder PORT."""
    for part in parts:
        text = re.sub(rf"(?m)^ *({_PARTS[part]}).*\n", "", text)
        if part == "lookup":
            route = re.findall(r"(?m)^backend (\S+)$", text)[-1]
            text = re.sub(r"use_backend %\[var\(txn.route\)\]\n", f"use_backend {route}\n", text)
    return re.sub(r"(?m)^ *bind .*:443 .*\n", "", text).replace("bind 0.0.0.0:80", "bind 127.0.0.1:PORT")


@contextmanager
def running(name: str, text: str, directory: Path, port: int = 0) -> Iterator[int]:
    """Run a proxy with this configuration, and yield its process ID."""

    def filled(text: str) -> str:
        return text.replace("PORT", str(port)).replace("SECURE", str(_secure(port))).replace("SCRATCH", str(directory))

    # Traefik recognizes a file's format by its suffix.
    file = directory / f"{name}.{'yml' if name == 'traefik' else 'conf'}"
    file.write_text(filled(text))
    command = [program(name) or name, *map(filled, _COMMANDS.get(name, ("-db", "-f"))), str(file)]
    quiet = subprocess.DEVNULL
    env = os.environ | {"HOME": str(directory), "FLOTA_PROCESS": f".{name}"}
    # Use a new session, as flota does for its proxy, because the kernel divides CPU time between sessions.
    process = subprocess.Popen(command, stdout=quiet, stderr=quiet, env=env, start_new_session=True)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait()


def load(port: int, seconds: int) -> list[str]:
    """The command of the load generator."""
    url = f"http://127.0.0.1:{port}/"
    return [
        "wrk",
        "-t1",
        f"-c{CONNECTIONS}",
        f"-d{seconds}s",
        "--latency",
        "-H",
        f"Host: {HOST}",
        url,
    ]


def processor_seconds(pid: int) -> float:
    """Return the CPU seconds used by a process and its children."""
    total = 0
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(file.read_text().rpartition(")")[2].split()[1])
            if pid in (int(file.parent.name), parent):
                threads = file.parent.glob("task/*/schedstat")
                total += sum(int(thread.read_text().split()[0]) for thread in threads)
    return total / 1e9


def figures(output: str) -> tuple[float, float, int]:
    """Parse wrk's output into requests per second, p99 latency in milliseconds, and the number of errors."""
    rate, p99 = re.search(r"Requests/sec:\s+([\d.]+)", output), re.search(r"99%\s+([\d.]+)(us|ms|s)", output)
    assert rate is not None, output
    assert p99 is not None, output
    wrong = re.findall(r"(?:Non-2xx or 3xx responses|connect|read|write|timeout):? (\d+)", output)
    return float(rate[1]), float(p99[1]) * {"us": 0.001, "ms": 1.0, "s": 1000.0}[p99[2]], sum(map(int, wrong))


def measure(pid: int, port: int, seconds: int) -> tuple[float, float, float]:
    """Run one round. Returns requests per second, p99 latency in milliseconds, and CPU microseconds per request."""
    before = processor_seconds(pid)
    output = subprocess.run(load(port, seconds), capture_output=True, text=True, check=True).stdout
    used = processor_seconds(pid) - before
    rate, p99, _ = figures(output)
    count = re.search(r"(\d+) requests in", output)
    assert count is not None, output
    return rate, p99, used / int(count[1]) * 1e6


def measure_kind(peer: Peer, kind: str, body: Path, seconds: int) -> float:
    """Run one round of a load of `_KINDS`. Returns CPU microseconds per request. Raises RuntimeError."""
    is_http2, is_post = _KINDS[kind]
    command = ["h2load", f"--clients={CONNECTIONS}", f"--duration={seconds}", *(["--data", str(body)] * is_post)]
    if is_http2:
        command += [f"--connect-to=127.0.0.1:{peer.secure_port}", f"https://{HOST}/"]
    else:
        command += ["--h1", f"--connect-to=127.0.0.1:{peer.port}", f"http://{HOST}/"]
    before = processor_seconds(peer.pid)
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    used = processor_seconds(peer.pid) - before
    succeeded = re.search(r"status codes: ([1-9]\d*) 2xx, 0 3xx, 0 4xx, 0 5xx", output)
    if succeeded is None:
        raise RuntimeError(f"requests of the kind {kind} failed at port {peer.port}: {output}")
    return used / int(succeeded[1]) * 1e6


def wait_for_backends(peer: Peer) -> None:
    """Wait until the proxy passes requests on: an answer of its own would cost less. Raises TimeoutError."""
    command = ["curl", "--silent", "--noproxy", "*", "--header", f"Host: {HOST}", f"http://127.0.0.1:{peer.port}/"]
    if until(lambda: subprocess.run(command, capture_output=True, check=False).stdout == b"hello") is None:
        raise TimeoutError(f"the proxy at port {peer.port} does not reach the backends")


async def measure_other_loads(peers: dict[str, Peer], scratch: Path, seconds: int) -> dict[str, float]:
    """Measure the rows of `_KINDS` and of uploads."""
    (body := scratch / "body").write_bytes(b"x" * 100)
    rows: dict[str, float] = {}
    for kind in _KINDS:
        orders = [random.sample(list(peers), len(peers)) for _ in range(ROUNDS)]
        rounds = [{name: measure_kind(peers[name], kind, body, seconds) for name in order} for order in orders]
        rows |= {f"{name}_{kind}_cpu_us": statistics.median(one[name] for one in rounds) for name in peers}
        if "traefik" in peers:
            rows[f"door_to_traefik_{kind}_cpu"] = statistics.median(one["door"] / one["traefik"] for one in rounds)
    times = {}
    async with await uploads.receiver(UPLOAD_PORT):
        for name, peer in peers.items():
            times[name] = statistics.median(
                [await uploads.upload(UPLOAD_HOST, peer.secure_port) for _ in range(_UPLOADS)]
            )
    rows |= {f"{name}_upload_s": taken for name, taken in times.items()}
    own = times.pop("door")
    if times:
        rows["door_to_best_upload"] = own / min(times.values())
    return rows


def proxy_configuration(directory: Path, ports: tuple[int, ...]) -> Configuration:
    """Return flota's proxy configuration with two routes. Port 9000+N selects the backend at 127.0.0.N:9000."""
    tasks = {f"t{port}": f"127.0.0.{port - 9000}" for port in ports}
    shop = Target("shop", HttpRoute(host=HOST, port=9000, plain=True), tasks)
    upload = Target("upload", HttpRoute(host=UPLOAD_HOST, port=UPLOAD_PORT), {"t": "127.0.0.1"})
    return configuration(State((upload, shop), {"own": _CERTIFICATE}), directory, owner())


async def exchange(proxy: Proxy, seconds: int) -> tuple[float, int]:
    """Replace the tasks under load. Returns the median time in milliseconds, and the number of failed requests."""
    client = await asyncio.create_subprocess_exec(*load(80, seconds), stdout=asyncio.subprocess.PIPE)
    times = []
    for number in range(10):
        await asyncio.sleep(seconds / 12)
        wanted = proxy_configuration(proxy.directory, PORTS[:2] if number % 2 == 0 else PORTS[1:])
        begun = time.perf_counter()
        await proxy.apply(wanted)
        times.append((time.perf_counter() - begun) * 1000)
    output, _ = await client.communicate()
    return statistics.median(times), figures(output.decode())[2]


async def run(seconds: int, costs: bool) -> dict[str, float]:
    """Measure all rows."""
    binds = "".join(f" bind 127.0.0.1:{port}\n bind 127.0.0.{port - 9000}:9000\n" for port in PORTS)
    answers = f"{_TIMES}frontend f\n{binds} http-request wait-for-body time 1s if METH_POST\n"
    answers += " http-request return status 200 content-type text/plain string hello\n"
    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (scratch / Path(_PEM).name).write_bytes(_CERTIFICATE)
        stack.enter_context(running("servers", answers, scratch))

        async def here(start):  # type: ignore[no-untyped-def]
            return start()

        proxy = Proxy(scratch / "door", here)
        stack.push_async_callback(proxy.end)
        await proxy.apply(proxy_configuration(proxy.directory, PORTS))
        texts = dict(_BY_HAND)
        if costs:
            whole = proxy_configuration(proxy.directory, PORTS).text()
            texts = {"whole": without(whole, ()), "nothing": without(whole, _PARTS)}
            texts |= {part: without(whole, [part]) for part in _PARTS}
        peers = {} if costs else {"door": Peer(await process_id(proxy.directory / "admin"), 80)}
        for port, (name, text) in enumerate(texts.items(), 8001):
            if program(name):
                peers[name] = Peer(stack.enter_context(running(name, text, scratch, port)), port)
        for peer in peers.values():
            wait_for_backends(peer)
        # Shuffle the order in each round, so that no proxy always follows the same one.
        orders = [random.sample(list(peers), len(peers)) for _ in range(ROUNDS)]
        rounds = [{name: measure(*peers[name], seconds) for name in order} for order in orders]
        if costs:
            return {
                f"{name}_cpu_us": statistics.median(one["whole"][2] - one[name][2] for one in rounds)
                for name in ("nothing", *_PARTS)
            } | {"whole_cpu_us": statistics.median(one["whole"][2] for one in rounds)}
        rows: dict[str, float] = {}
        for name in peers:
            for column, what in enumerate(("requests_s", "p99_ms", "cpu_us")):
                rows[f"{name}_{what}"] = statistics.median(one[name][column] for one in rounds)
        for name in ("haproxy", "same"):
            rows[f"door_to_{name}"] = statistics.median(one["door"][0] / one[name][0] for one in rounds)
            rows[f"{name}_to_door_cpu"] = statistics.median(one[name][2] / one["door"][2] for one in rounds)
        rows |= await measure_other_loads({name: peers[name] for name in _WITH_TLS if name in peers}, scratch, seconds)
        rows["change_ms"], rows["errors"] = await exchange(proxy, max(seconds, 3))
    return rows


def main() -> None:
    """Run the benchmark in a new network namespace."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--costs", action="store_true", help="CPU time of each per-request feature of flota's proxy")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seconds", type=int, default=1, help="of each proxy in each round")
    options = parser.parse_args()
    if not all(map(shutil.which, ("wrk", "h2load", "curl"))):
        parser.error("a load generator is not installed: apt-get install wrk nghttp2-client curl")
    if "FLOTA_BENCH_INSIDE" not in os.environ:
        os.environ |= {"FLOTA_BENCH_INSIDE": "1", "PATH": os.pathsep.join([os.environ["PATH"], *_PLACES])}
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-m", "bench.routes.reverse_proxy", *sys.argv[1:]])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    rows = asyncio.run(run(options.seconds, options.costs))
    if options.json:
        print(json.dumps(rows))
        return
    for name, value in rows.items():
        goal = f"   goal {' '.join(map(str, GOALS[name]))}" if name in GOALS else ""
        print(f"{name:30}{value:12,.2f}{goal}")


if __name__ == "__main__":
    main()
