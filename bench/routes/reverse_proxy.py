"""flota's reverse proxy compared with other proxies.

    python -m bench.routes.reverse_proxy [--costs] [--json] [--seconds 1]

Needs root, for a temporary network namespace, and Debian's haproxy and wrk. nginx and caddy are included if they are
installed. All proxies run in front of the same three backend servers and are loaded in turn. Each proxy keeps its
backend connections alive, speaks HTTP/1.1 and has one thread per CPU. The backends are HAProxy too, and answer
immediately.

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

from flota.reverse_proxy.admin import process_id
from flota.reverse_proxy.configuration import Configuration, configuration
from flota.reverse_proxy.haproxy import Proxy, owner
from flota.reverse_proxy.model import State, Target
from flota.v1.routes_pb2 import HttpRoute

HOST = "shop.example.com"
PORTS = (9001, 9002, 9003)
CONNECTIONS = 64
ROUNDS = 15
# Row name → (comparison, goal).
GOALS = {
    "door_to_same": ("≥", 0.95),
    "same_to_door_cpu": ("≥", 0.95),
    "change_ms": ("≤", 50.0),
    "errors": ("≤", 0.0),
}
_CACHE = Path(__file__).parents[2] / ".cache"
_PLACES = [*map(str, (_CACHE / "haproxy", _CACHE / "caddy")), "/usr/sbin", "/usr/bin"]
_TIMES = "defaults\n mode http\n timeout connect 2s\n timeout client 60s\n timeout server 60s\n"
_SERVERS = "".join(f" server s{port} 127.0.0.1:{port}\n" for port in PORTS)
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
    "caddy": "{\n admin off\n auto_https off\n}\nhttp://127.0.0.1:PORT {\n reverse_proxy "
    + " ".join(f"127.0.0.1:{port}" for port in PORTS)
    + "\n}\n",
}  # fmt: skip
_COMMANDS = {"nginx": ("-c",), "caddy": ("run", "--adapter", "caddyfile", "--config")}
# Each per-request feature of flota's proxy → a pattern for the configuration lines that implement it.
_PARTS = {
    "headers": "http-request set-header|tcp-request session set-var",
    "retries": "retry-on|option redispatch|http-request disable-l7-retry",
    "lookup": "http-request set-var|http-request deny",
    "leastconn": "balance leastconn",
}


def program(name: str) -> str | None:
    """The path of a proxy's program, if it is installed."""
    return shutil.which(name if name in _COMMANDS else "haproxy")


def without(text: str, parts: Iterable[str]) -> str:
    """Return flota's proxy configuration without the given `_PARTS`, listening at the placeholder PORT."""
    for part in parts:
        text = re.sub(rf"(?m)^ *({_PARTS[part]}).*\n", "", text)
        if part == "lookup":
            route = re.findall(r"(?m)^backend (\S+)$", text)[-1]
            text = re.sub(r"use_backend .*", f"use_backend {route}", text)
    return re.sub(r"(?m)^ *bind .*:443 .*\n", "", text).replace("bind 0.0.0.0:80", "bind 127.0.0.1:PORT")


@contextmanager
def running(name: str, text: str, directory: Path, port: int = 0) -> Iterator[int]:
    """Run a proxy with this configuration, and yield its process ID."""
    file = directory / f"{name}.conf"
    file.write_text(text.replace("SCRATCH", str(directory)).replace("PORT", str(port)))
    command = [program(name) or name, *_COMMANDS.get(name, ("-db", "-f")), str(file)]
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


def proxy_configuration(directory: Path, ports: tuple[int, ...]) -> Configuration:
    """Return flota's proxy configuration with one route. Port 9000+N selects the backend at 127.0.0.N:9000."""
    tasks = {f"t{port}": f"127.0.0.{port - 9000}" for port in ports}
    target = Target("shop", HttpRoute(host=HOST, port=9000), tasks)
    return configuration(State((target,)), directory, owner())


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
    answers = f"{_TIMES}frontend f\n{binds} http-request return status 200 content-type text/plain string hello\n"
    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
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
        # Each proxy's process ID and port.
        peers = {} if costs else {"door": (await process_id(proxy.directory / "admin"), 80)}
        for port, (name, text) in enumerate(texts.items(), 8001):
            if program(name):
                peers[name] = stack.enter_context(running(name, text, scratch, port)), port
        await asyncio.sleep(1)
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
        rows["change_ms"], rows["errors"] = await exchange(proxy, max(seconds, 3))
    return rows


def main() -> None:
    """Run the benchmark in a new network namespace."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--costs", action="store_true", help="CPU time of each per-request feature of flota's proxy")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seconds", type=int, default=1, help="of each proxy in each round")
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        parser.error("wrk is not installed: apt-get install wrk")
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
        print(f"{name:24}{value:12,.2f}{goal}")


if __name__ == "__main__":
    main()
