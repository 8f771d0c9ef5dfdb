"""Generates Compose projects whose settings are split over override files, `extends` and `include`."""

import json
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

# The project's folder comes first. Each has the same files with other contents, so a wrong base of a path shows.
FOLDERS = (".", "lib", "part", "later")


class Tagged(NamedTuple):
    tag: str
    value: Any


class Some(dict):
    """Stands for a mapping with some of these keys."""


class OneOf(tuple):
    """Stands for one of these values."""

    __slots__ = ()


class Listed(tuple):
    """Stands for a list with some of these items."""

    __slots__ = ()


def one_of(*values: Any) -> OneOf:
    return OneOf(values)


def listed(*items: Any) -> Listed:
    return Listed(items)


FLAG = one_of(True, False)
SECONDS = one_of("5s", "20s")
# `#` stands for a new number, as Compose may ignore a value that an earlier part has had.
PAIRS = one_of(Some(A="#", B="#", C="${WHERE}", E=""), listed("A=#", "B=#", "D=#"))
ROLLOUT = Some(parallelism=one_of(2, 3), delay=SECONDS, order=one_of("stop-first", "start-first"))
ULIMIT = one_of(1024, 2048, {"soft": 512, "hard": one_of(512, 4096)})
COMMAND = one_of("run fast", ["run", "slowly"], ["other"])
FIRST_FILE = ("one", {"source": "one", "mode": "0400"})
OTHER_FILES = (one_of({"source": "one", "target": "/etc/a", "uid": "7"}, {"source": "two", "target": "/etc/a"}), "two")
DEPENDENCY = {"condition": one_of("service_started", "service_healthy"), ...: Some(required=FLAG, restart=FLAG)}
SERVICE = Some(
    build=one_of(
        one_of("./api", "."),
        *[
            Some(
                context=one_of("./api", "./web"),
                dockerfile=one_of("Dockerfile.dev", "Dockerfile.prod"),
                target=one_of("dev", "prod"),
                args=PAIRS,
                labels=PAIRS,
                tags=listed("app:a", "app:b"),
                additional_contexts=Some(more=one_of("./api", "./web")),
                no_cache=FLAG,
            )
        ]
        * 3,
    ),
    cap_add=listed("NET_ADMIN", "SYS_TIME"),
    command=COMMAND,
    configs=listed(one_of(*FIRST_FILE, {"source": "two", "target": "/one"}), *OTHER_FILES),
    depends_on=one_of(listed("db", "cache"), Some(db=DEPENDENCY, cache=DEPENDENCY)),
    deploy=Some(
        replicas=one_of(0, 1, 2),
        labels=PAIRS,
        resources=Some(
            limits=Some(cpus=one_of("1", "2.5"), memory=one_of("1g", "2g"), pids=one_of(10, 20)),
            reservations=Some(cpus="0.5", memory=one_of("10m", "20m")),
        ),
        restart_policy=Some(condition=one_of("any", "on-failure"), delay=SECONDS, max_attempts=one_of(1, 2)),
        update_config=ROLLOUT,
        rollback_config=ROLLOUT,
        placement=Some(
            constraints=listed("node.role==worker", "node.labels.a==b"),
            preferences=listed({"spread": "node.labels.zone"}, {"spread": "node.labels.rack"}),
            max_replicas_per_node=one_of(1, 2),
        ),
    ),
    devices=listed(one_of("/dev/a:/dev/x", "/dev/b:/dev/x:r"), "/dev/c"),
    dns=one_of("10.0.0.1", listed("10.0.0.1", "10.0.0.2")),
    entrypoint=COMMAND,
    env_file=one_of(
        "a.env", listed("a.env", one_of("b.env", {"path": "b.env"}), {"path": "none.env", "required": False})
    ),
    environment=one_of(PAIRS, listed("WHERE", "A=#")),
    extra_hosts=one_of(listed(one_of("a=10.0.0.1", "a:10.0.0.2"), "b=10.0.0.3"), Some(a="10.0.0.4", c="10.0.0.5")),
    healthcheck=Some(test=one_of("true", ["CMD", "check"]), interval=SECONDS, retries=one_of(1, 2), disable=FLAG),
    init=FLAG,
    label_file=listed("a.env", "b.env"),
    labels=PAIRS,
    logging=Some(driver=one_of("json-file", "local"), options=Some({"max-size": one_of("1m", "2m"), "max-file": "3"})),
    networks=one_of(
        listed("front", "back"), Some(front=one_of(None, {"aliases": listed("x", "y")}), back=None, default=None)
    ),
    ports=listed(
        one_of("8080:80", {"target": 80, "published": "8080", ...: Some(mode="host", protocol="tcp", name="web")}),
        one_of("8081:80", "8080:80/udp", "127.0.0.1:8082:80"),
        one_of("90", {"target": 90}, "9000-9001:9000-9001"),
    ),
    post_start=listed({"command": ["first"]}, {"command": ["second"], "user": "root"}),
    read_only=FLAG,
    secrets=listed(one_of(*FIRST_FILE, {"source": "two", "target": "/run/secrets/one"}), *OTHER_FILES),
    security_opt=listed("no-new-privileges:true", one_of("apparmor:a", "apparmor:b")),
    stop_grace_period=SECONDS,
    sysctls=one_of(Some({"net.core.somaxconn": "#"}), listed("net.ipv4.ip_forward=1")),
    tmpfs=one_of("/tmp", listed("/tmp", "/run:size=1m")),
    ulimits=Some(nofile=ULIMIT, nproc=ULIMIT),
    user=one_of("1", "${WHERE}"),
    volumes=listed(
        one_of("data:/data", "data:/data:ro", "./api:/data", {"type": "volume", "source": "logs", "target": "/data"}),
        one_of("./web:/web", {"type": "bind", "source": "./api", "target": "/web", "read_only": FLAG}),
        {"type": "tmpfs", "target": "/scratch"},
    ),
)
NETWORK = Some(
    internal=FLAG,
    attachable=FLAG,
    labels=PAIRS,
    ipam={
        "config": listed(
            one_of(
                *(
                    {"subnet": f"10.{n}.0.0/24", ...: Some(gateway=f"10.{n}.0.9", ip_range=f"10.{n}.0.0/25")}
                    for n in (7, 7, 8)
                )
            )
        )
    },
)
VOLUME = Some(name=one_of("first", "second"), labels=PAIRS, driver_opts=Some(type="tmpfs", device="tmpfs", o="size=1m"))
CONTENT = {"file": one_of("a.env", "b.env"), ...: {"labels": Some(A=one_of("1", "2"), B="3")}}
OBJECTS = {
    "networks": {"front": NETWORK, "back": Some(internal=FLAG)},
    "volumes": {"data": VOLUME, "logs": Some(labels=PAIRS)},
    "secrets": {"one": CONTENT, "two": CONTENT},
    "configs": {"one": CONTENT, "two": CONTENT},
}


class Generator:
    """Writes one project. Its parts share a few keys, so that most values meet another."""

    def __init__(self, seed: int, folder: Path) -> None:
        self._random, self._folder = Random(seed), folder
        self._keys = self._random.sample(sorted(SERVICE), 8)
        self._numbers = count(1)

    def project(self) -> list[str]:
        """Write the files, and return those for `-c`."""
        for folder in FOLDERS:
            self._write(f"{folder}/.env", f"WHERE=env-of-{folder.strip('.')}\n")
            for name in "ab":
                self._write(f"{folder}/{name}.env", f"A={name}-in-{folder}\nFROM_{name}=1\n")
        root, base = self._part(), self._part(extends="root")
        for dependency in base["depends_on"].values() if isinstance(base.get("depends_on"), dict) else ():
            # Compose fills in this default too early.
            dependency.setdefault("required", True)
        self._write_yaml("lib/base.yml", services={"root": root, "base": base})
        self._write_yaml("part/compose.yml", services={"included": self._service("../lib/base.yml", root)})
        self._write_yaml("part/more.yml", services={"included": self._part(tags=True)})
        include = one_of(
            "part/compose.yml",
            {"path": ["part/compose.yml", "part/more.yml"], ...: Some(project_directory="later")},
        )
        services = {"db": {"image": "db"}, "cache": {"image": "cache"}, "app": self._service("lib/base.yml", root)}
        services["worker"] = _without_items_of([root, base], self._part(extends="app", tags=True))
        if self._random.random() < 0.3:
            services["included"] = self._part()
        self._write_yaml("compose.yml", include=[self._value(include)], services=services, **self._value(OBJECTS))
        overrides = self._random.sample(["override.yml", "later/override.yml"], self._random.randint(0, 2))
        for name in overrides:
            changed = self._random.sample(["app", "worker", "included"], 2)
            objects = self._value(Some({section: Some(entries) for section, entries in OBJECTS.items()}))
            self._write_yaml(name, services={key: self._part(tags=True) for key in changed}, **objects)
        return ["compose.yml", *overrides]

    def _service(self, library: str, root: dict[str, Any]) -> dict[str, Any]:
        extends = self._random.choice([None, {"file": library, "service": "base"}])
        return {"image": "app", **_without_items_of([root], self._part(extends=extends, tags=bool(extends)))}

    def _part(self, extends: object = None, *, tags: bool = False) -> dict[str, Any]:
        part = {key: self._value(SERVICE[key]) for key in self._keys if self._random.random() < 0.6}
        for key in part if tags else ():
            part[key] = self._tagged(part[key])
            if key in ("build", "deploy", "healthcheck") and isinstance(part[key], dict):
                part[key] = {name: self._tagged(value) for name, value in part[key].items()}
        return part | {"extends": extends} if extends else part

    def _tagged(self, value: Any) -> Any:
        return self._random.choices([value, Tagged("!reset", None), Tagged("!override", value)], [14, 1, 1])[0]

    def _value(self, form: Any) -> Any:
        """Return a value of this form. The key `...` of a mapping holds further keys."""
        random = self._random
        if isinstance(form, OneOf):
            return self._value(random.choice(form))
        if isinstance(form, Listed):
            return [self._value(item) for item in random.sample(form, random.randint(1, len(form)))]
        if isinstance(form, str):
            return form.replace("#", str(next(self._numbers)))
        if not isinstance(form, dict):
            return form
        keys = random.sample(list(form), random.randint(1, min(3, len(form)))) if isinstance(form, Some) else form
        made = {key: self._value(form[key]) for key in keys}
        more = made.pop(..., {})
        return made | more if random.random() < 0.5 else made

    def _write_yaml(self, name: str, **tree: Any) -> None:
        self._write(name, "".join(f"{key}: {_yaml(value)}\n" for key, value in tree.items()))

    def _write(self, name: str, text: str) -> None:
        (self._folder / name).parent.mkdir(exist_ok=True)
        (self._folder / name).write_text(text)


def _without_items_of(ancestors: list[dict[str, Any]], part: dict[str, Any]) -> dict[str, Any]:
    """Remove the items that a distant ancestor has. Compose ignores them, also where a nearer one has replaced them."""
    for key, value in part.items():
        if isinstance(value, list) and key not in ("command", "entrypoint"):
            inherited = [item for one in ancestors if isinstance(one.get(key), list) for item in one[key]]
            part[key] = [item for item in value if item not in inherited]
    return part


def _yaml(value: Any) -> str:
    if isinstance(value, Tagged):
        return f"{value.tag} {_yaml(value.value)}"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)}: {_yaml(each)}" for key, each in value.items()) + "}"
    return json.dumps(value)
