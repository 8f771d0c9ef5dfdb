"""The scenario `arm64`: a CLI on amd64 adds an emulated arm64 machine to a swarm of amd64 nodes.

Every served page shows the node's name, the architecture that the image was built for, and the one that it runs on.
"""

import json
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.vm.adding import expect, laptop_with_key, with_user
from tests.vm.debian import Transcript, Wrong, debian_tree, need, run, wait
from tests.vm.emulated import arm64_files, emulated
from tests.vm.machines import SUBNET, Client, Machine, Machines, Typing

ARM = f"{SUBNET}.64"
REGISTRY, REPOSITORY = f"{Client.address}:5000", f"git://{Client.address}/site"
PROCESSORS = {"amd64": "x86_64", "arm64": "aarch64"}
EVERYWHERE = {"amd1 x86_64 x86_64", "amd2 x86_64 x86_64", "arm1 aarch64 aarch64"}
# The timeout in seconds for any operation on the emulated machine.
LIMIT = 900
# The number of secrets. Each takes a page of memory, however small it is.
SECRETS = 8
SERVE = """#!/bin/sh
echo "$NODE $(cat /made-for) $(uname -m)" | tee /bin/index.html
exec httpd -f -h /bin
"""
APPLETS = ("cat", "grep", "httpd", "nslookup", "seq", "sh", "tee", "uname", "unshare", "wget")
STORAGE = "{{version: 0.1, http: {{addr: ':5000'}}, storage: {{filesystem: {{rootdirectory: '{}'}}}}}}"
MANIFESTS = "application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json"
INDEX = "application/vnd.oci.image.index.v1+json"
SERVICE = """
  {name}:
    build:
      dockerfile_inline: |
        FROM {registry}/pages
        RUN {step}
    command: [/bin/serve]
    environment: {{NODE: "{{{{.Node.Hostname}}}}"}}
    ports: ["{port}:80"]
    deploy: {{mode: global}}
"""
TOOLS = f"""
x-common: &common
  image: {REGISTRY}/pages
  command: [/bin/serve]
  healthcheck: {{interval: 5s}}
  deploy: {{placement: {{constraints: [node.platform.arch == aarch64]}}}}
services:
  http:
    <<: *common
    environment: {{NODE: http}}
    x-flota: {{health_http: 80/index.html}}
    pre_start: [{{command: [sh, -c, "echo starting on $$(uname -m)"], per_replica: true}}]
    post_start: [{{command: [sh, -c, "uname -m > /started"]}}]
    pre_stop: [{{command: [sh, -c, "echo stopping on $$(uname -m) > /proc/1/fd/1"]}}]
  tcp:
    <<: *common
    environment: {{NODE: tcp}}
    x-flota: {{health_tcp: 80}}
"""
STEP = "uname -m > /made-for"


@dataclass
class MixedArchitectures:
    """The running machines, and the user's laptop."""

    typed: Typing
    laptop: Machine
    addresses: list[str]
    where: Path

    def ann(self, line: str) -> str:
        """Run a command as the user ann on the laptop, and record it in the transcript."""
        return self.typed(self.laptop, line, user="ann")

    def quietly(self, line: str) -> str:
        """Run a command that is not in the transcript."""
        return self.laptop.inside("su", "-", "ann", "-c", line)

    def serves(self, port: int, pages: set[str]) -> None:
        """Wait until the port of every node returns exactly this set of pages."""
        for address in self.addresses:
            fetch = f"for n in $(seq 30); do curl -fsS -m 30 http://{address}:{port} || exit; done"
            wait(f"the pages through {address}", lambda: lines(self.quietly(fetch)) == pages, LIMIT)  # noqa: B023
        self.typed.say(f"  port {port} of each node answers with: {'; '.join(sorted(pages))}")


def lines(text: str) -> set[str]:
    return set(text.strip().splitlines())


def arm64(transcript: Transcript) -> None:
    """Run the scenario. Raises Wrong."""
    start = time.monotonic()
    with scene(Typing(transcript)) as here:
        for part in PARTS:
            part(here)
    transcript.say(f"\n# arm64: {time.monotonic() - start:.0f} s")


@contextmanager
def scene(typed: Typing) -> Iterator[MixedArchitectures]:
    """Start a laptop, a registry, a Git server, and two amd64 machines and one arm64 machine with only sshd."""
    need({"docker-registry": "/usr/bin/docker-registry"})
    with Machines([]) as machines, ExitStack() as stack:
        shared = machines.where / "shared"
        shared.mkdir()
        (shared / "registry.yml").write_text(STORAGE.format(machines.where / "registry"))
        laptop, key = laptop_with_key(machines, {shared: "/shared"}, name="amd0", architecture="arm64")
        console = stack.enter_context(emulated("arm1", ARM, key, machines.where))
        nodes = [machines.boot(name, debian_tree("bookworm")) for name in ("amd1", "amd2")]
        for node in nodes:
            with_user(node, key)
        for server in (
            ["docker-registry", "serve", f"{shared}/registry.yml"],
            [run("git", "--exec-path").strip() + "/git-daemon", "--export-all", f"--base-path={shared}"],
        ):
            stack.enter_context(machines.client.serving(server))
        here = MixedArchitectures(typed, laptop, [*(node.address for node in nodes), ARM], shared)
        try:
            wait("arm1 boots", lambda: bool(here.quietly(f"ssh root@{ARM} uname")), LIMIT)
            yield here
        except Wrong as wrong:
            show = f"ssh -o ConnectTimeout=60 root@{ARM} journalctl --no-pager --unit=flota --lines=40 --output=cat"
            log = subprocess.run([*laptop.enter(), "su", "-", "ann", "-c", show], capture_output=True, text=True).stdout
            raise Wrong(f"{wrong}\narm1:\n{console.read_text(errors='replace')[-2000:]}\n{log}") from None


def add(here: MixedArchitectures) -> None:
    here.typed.say("\n# A laptop with amd64 makes a swarm of two amd64 machines, and adds an arm64 one.")
    first, second, _ = here.addresses
    expect(here.ann(f"ssh root@{ARM} 'uname -rm; getconf PAGESIZE'"), "aarch64", "16384")
    here.ann(f"flota node add --init root@{first} root@{second}")
    here.ann(f"flota swarm update --insecure-registry {REGISTRY}")
    expect(here.ann(f"flota node add root@{ARM}"), "arm1 is a worker, and Ready", "network between all 3 nodes works")
    expect(here.ann("flota node inspect --format '{{.Description.Platform.Architecture}}' arm1"), "aarch64")


def push(here: MixedArchitectures) -> None:
    """Put the image `pages` into the registry, for both architectures."""
    url, entries = f"http://{REGISTRY}/v2/pages/manifests", []
    for architecture, files in (("amd64", debian_tree("bookworm")), ("arm64", arm64_files())):
        root, name = here.where / architecture, f"{REGISTRY}/pages:{architecture}"
        (root / "bin").mkdir(parents=True)
        shutil.copy(files / "bin/busybox", root / "bin")
        for applet in APPLETS:
            (root / "bin" / applet).symlink_to("busybox")
        (root / "bin/serve").write_text(SERVE)
        (root / "bin/serve").chmod(0o755)
        (root / "made-for").write_text(PROCESSORS[architecture])
        here.quietly(
            f"tar -C /shared/{architecture} -c . | flota image import --platform linux/{architecture} - {name}"
            f" && flota image push {name} && flota image rm {name}"
        )
        shown = here.quietly(f"curl -fsSI -H 'Accept: {MANIFESTS}' {url}/{architecture}")
        headers = dict(re.findall(r"^(\S+): (\S+)", shown.lower(), re.MULTILINE))
        entries.append({
            "mediaType": headers["content-type"], "size": int(headers["content-length"]),
            "digest": headers["docker-content-digest"], "platform": {"os": "linux", "architecture": architecture},
        })  # fmt: skip
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries})
    here.quietly(f"curl -fsS -X PUT -H 'Content-Type: {INDEX}' --data '{index}' {url}/latest")


def overlay(here: MixedArchitectures) -> None:
    here.typed.say("\n# Each node runs its own variant of a multi-platform image, on an encrypted overlay network.")
    here.quietly(f"for n in $(seq {SECRETS}); do echo -n $n | flota secret create s$n -; done")
    secrets = " ".join(f"--secret s{number}" for number in range(1, SECRETS + 1))
    here.ann("flota network create --driver overlay --opt encrypted --ipv6 inner")
    here.ann(
        "flota service create --quiet --name web --mode global --network inner -p 8080:80 "
        f"--env NODE={{{{.Node.Hostname}}}} {secrets} {REGISTRY}/pages /bin/serve"
    )
    here.serves(8080, EVERYWHERE)
    expect(here.ann("flota service logs --raw web"), *EVERYWHERE)


def inside(here: MixedArchitectures) -> None:
    here.typed.say("\n# In the task on arm1: secrets, DNS, the virtual address, IPv6, large packets and seccomp.")
    task = here.quietly("flota service ps -q --filter node=arm1 --filter desired-state=running web").strip()

    def in_task(line: str) -> str:
        return here.ann(f"flota exec {task} sh -c '{line}'")

    expect(in_task("uname -m; cat /run/secrets/*"), "aarch64", "12345678")
    addresses = set(re.findall(r"^Address: (\S+)$", in_task("nslookup -type=a tasks.web."), re.MULTILINE))
    if len(addresses) != len(EVERYWHERE):
        raise Wrong("tasks.web was to have an address for each task")
    if lines(in_task("for n in $(seq 30); do wget -qO- web; done | busybox sort -u")) != EVERYWHERE:
        raise Wrong("the virtual address was to lead to every task")
    addresses6 = re.findall(r"^Address: (\S+)$", in_task("nslookup -type=aaaa tasks.web."), re.MULTILINE)
    if lines(in_task(f"for one in {' '.join(addresses6)}; do wget -qO- http://[$one]/; done")) != EVERYWHERE:
        raise Wrong("each task was to answer over IPv6")
    sizes = {str((here.where / architecture / "bin/busybox").stat().st_size) for architecture in PROCESSORS}
    if (
        lines(in_task(f"for one in {' '.join(sorted(addresses))}; do wget -qO- $one/busybox | busybox wc -c; done"))
        != sizes
    ):
        raise Wrong("each task was to send its whole program")
    # The kernel lets any user create a user namespace, so a refusal in the task must come from the seccomp filter.
    here.ann(f"ssh root@{ARM} setpriv --reuid=65534 unshare --user true")
    expect(in_task("grep Seccomp: /proc/self/status; ! unshare -U true"), "Seccomp:\t2", "Operation not permitted")


def tools(here: MixedArchitectures) -> None:
    here.typed.say("\n# On arm1: HTTP and TCP checks, hooks, run, debug, forward, and the logs of a removed stack.")
    (here.where / "tools.yml").write_text(TOOLS)
    here.ann("flota stack deploy --quiet -c /shared/tools.yml tools")
    expect(here.ann("flota exec tools_http.1 cat /started"), "aarch64")
    expect(here.ann("flota run tools_tcp cat /made-for"), "aarch64")
    expect(here.ann(f"flota debug tools_http.1 --image {REGISTRY}/pages -- cat /proc/1/root/started"), "aarch64")
    fetch = "curl -fsS --retry 30 --retry-delay 1 --retry-connrefused http://127.0.0.1:8090"
    expect(here.ann(f"flota forward tools_tcp 8090:80 & {fetch}; kill $!"), "tcp aarch64 aarch64")
    here.ann("flota stack rm tools")
    logs = here.ann("flota logs --raw tools")
    expect(logs, "starting on aarch64", "http aarch64 aarch64", "tcp aarch64 aarch64", "stopping on aarch64")


def compose_file(folder: Path, *services: tuple[str, int, str]) -> None:
    """Write a Compose file with built services, each given as (name, published port, build step)."""
    folder.mkdir(exist_ok=True)
    texts = (SERVICE.format(name=name, port=port, step=step, registry=REGISTRY) for name, port, step in services)
    (folder / "compose.yml").write_text("services:" + "".join(texts))


def build(here: MixedArchitectures) -> None:
    here.typed.say("\n# A stack is built for both architectures. A service that cannot be stays on amd64, and says so.")
    compose_file(here.where / "shop", ("both", 8081, STEP), ("intel", 8082, "uname -m | grep x86_64"))
    deployed = here.ann("cd /shared/shop && flota stack deploy --quiet --build -c compose.yml shop")
    expect(deployed, "service shop_intel runs only on amd64: its build for arm64 failed")
    here.serves(8081, EVERYWHERE)
    here.serves(8082, {page for page in EVERYWHERE if page.startswith("amd")})


def follow(here: MixedArchitectures) -> None:
    here.typed.say("\n# So is a stack that follows a repository.")
    compose_file(here.where / "site", ("both", 8083, STEP))
    commit = "git init -qb main; git add .; git -c user.name=test -c user.email=test@localhost commit -qm site"
    run("env", "-C", str(here.where / "site"), "sh", "-ec", commit)
    here.ann(f"flota stack follow --git {REPOSITORY} --branch main site")
    here.serves(8083, EVERYWHERE)
    here.ann("flota service ls")
    expect(here.ann("flota network doctor"), "All is well")


PARTS: tuple[Callable[[MixedArchitectures], None], ...] = (add, push, overlay, inside, tools, build, follow)
