"""The Compose projects of the scenario `upgrade`: each way in which a service keeps files, and a large stack.

Each site is a web server for its container's files, so that a request fails if a written file is gone.
"""

import json
from dataclasses import dataclass, field
from typing import Any

from tests.vm.machines import Machine

# The records of such a stack exceed the usual limit of a transaction.
IDLE_SERVICES = 2_100
ROUTE = "shop.test"


@dataclass(frozen=True)
class Site:
    """A service, its published port, and the file that clients request."""

    name: str
    port: int
    file: str
    # Whether the scenario writes the file into the running task.
    is_written: bool = True
    keys: dict[str, Any] = field(default_factory=dict)

    def service(self) -> dict[str, Any]:
        command = "busybox httpd -f -p 80 -h /"
        return {"image": "busybox", "command": command, "init": True, "ports": [f"{self.port}:80"]} | self.keys


class Project:
    """A folder with a Compose file, and the command with which its user deploys it."""

    def __init__(
        self, name: str, arguments: str, sites: list[Site], files: dict[str, str], user: str = "", **rest: Any
    ) -> None:
        """`rest` has the Compose file's other keys, including the services that are not sites."""
        self.name, self.user, self.folder = name, user, f"/srv/{name}"
        self.deploy = f"cd {self.folder} && flota stack deploy --quiet {arguments}".strip()
        self.sites = {f"{name}_{site.name}": site for site in sites}
        self.services = {site.name: site.service() for site in sites} | rest.pop("services", {})
        self._files, self._rest = files, rest

    def write(self, machine: Machine) -> None:
        """Create the folder on a machine."""
        compose = json.dumps({"services": self.services} | self._rest)
        for name, text in (self._files | {"compose.yaml": compose}).items():
            path = machine.tree / self.folder.lstrip("/") / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)


def shop() -> Project:
    """Built images with VOLUMEs, relative bind mounts, and an override file that is not read."""
    cms = {"build": "cms", "image": "cms"}
    copied = {"x-flota": {"copies": 2, "every": "10s", "on_loss": "copy"}}
    books = {"type": "volume", "source": "books", "target": "/books", "volume": copied}
    notes = {
        "volumes": ["./notes:/notes", "./conf:/conf:ro", "media:/media"],
        "environment": ["MODE=live", "TZ"],
        "domainname": ROUTE,
        "cpu_shares": 512,
        "x-flota": {"release_command": "busybox true"},
    }
    sites = [
        Site("db", 8101, "/data/rows", keys={"build": "db", "image": "db"}),
        Site("cms", 8102, "/app/upload", keys=cms),
        Site("notes", 8104, "/notes/note", keys=notes),
        Site("gallery", 8105, "/photos/photo", keys={"volumes": ["./photos:/photos"], "deploy": {"replicas": 2}}),
        Site("ledger", 8106, "/books/entry", keys={"volumes": [books]}),
    ]
    files = {
        "compose.override.yaml": "services: {notes: {environment: [MODE=debug]}}",
        "db/Dockerfile": "FROM busybox\nVOLUME /data\n",
        "cms/Dockerfile": "FROM busybox\nCOPY code /app/\nVOLUME /app\n",
        "cms/code": "code",
        "conf/settings": "settings",
    } | {f"{folder}/.gitkeep": "" for folder in ("notes", "photos")}
    return Project("shop", "--build -c compose.yaml shop", sites, files, volumes={"books": {}, "media": {}})


def blog() -> Project:
    """Shipped files that tasks write to, and a data folder."""
    pages = {"volumes": ["./pages:/pages"]}
    sites = [
        Site("journal", 8201, "/pages/entry", keys=pages),
        Site("front", 8204, "/pages/index", False, pages | {"deploy": {"replicas": 2}}),
        Site("comments", 8205, "/data/comment", keys={"volumes": ["./data:/data"]}),
    ]
    return Project("blog", "--ship-files blog", sites, {"pages/index": "index", "data/.gitkeep": ""})


def fleet() -> Project:
    """A large stack, with a secret."""
    idle = {"image": "busybox", "deploy": {"replicas": 0, "endpoint_mode": "dnsrr"}}
    services = {f"idle{number}": idle for number in range(IDLE_SERVICES)}
    sites = [Site("portal", 8301, "/run/secrets/key", False, {"secrets": ["key"]})]
    return Project("fleet", "fleet", sites, {"key": "key"}, services=services, secrets={"key": {"file": "key"}})


def preview() -> Project:
    """The stack of the operator olga, which uses all of her quota."""
    keys = {
        "secrets": ["key"],
        "deploy": {"replicas": 2, "resources": {"reservations": {"cpus": "0.25", "memory": "32M"}}},
        "x-flota": {"routes": [f"{ROUTE},port=80"]},
    }
    sites = [Site("web", 8401, "/run/secrets/key", False, keys)]
    return Project("preview", "preview", sites, {"key": "key"}, "olga", secrets={"key": {"file": "key"}})
