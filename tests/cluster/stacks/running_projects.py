"""Generates Compose projects whose containers run probe.sh, and a change of each."""

import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

type Keys = dict[str, Any]

# Every program of these images is the probe.
DOCKERFILE = """
FROM busybox AS plain
COPY probe.sh /bin/entry
RUN chmod 755 /bin/entry && for name in look cmd other; do ln /bin/entry /bin/$name; done \\
 && mkdir -p /data/filled /data/empty /srv && echo image >/data/filled/file \\
 && chown -R 33:33 /data/filled /data/empty && chmod 750 /data/filled
ENV FROM_IMAGE=image OVERRIDDEN=image
ENTRYPOINT ["/bin/entry", "of image"]
CMD ["/bin/cmd", "of image"]
FROM plain AS user
VOLUME /data/empty
WORKDIR /srv
USER www-data
"""
IMAGES = ("plain", "user")
# The shell of both commands has these variables, and PORTS: the first two digits of each published port.
SHELL = {"FROM_SHELL": "shell", "IN_BOTH": "shell"}
_DOTENV = "FROM_DOTENV=dotenv\nIN_BOTH=dotenv\n"
_FILES = {
    "a.env": "A='single $quoted'\nB=\"two\\nlines\"\nC=${FROM_DOTENV} # comment\nOVERRIDDEN=file\nFROM_SHELL\n",
    "b.env": 'A="literal" $text\n',
    "token.txt": "token\n",
    "app.conf": "setting\n",
    "site/index.html": "page\n",
    "built/Dockerfile": "FROM probe:plain\nARG FLAVOR=none\nENV FLAVOR=$FLAVOR\nCOPY --chown=33:0 file /srv/\n",
    "built/file": "built\n",
}
_OBJECTS = {
    "networks": {"back": {"driver": "bridge"}},
    "secrets": {"token": {"file": "token.txt"}, "variable": {"environment": "FROM_SHELL"}},
    "configs": {"settings": {"file": "./app.conf"}, "inline": {"content": "in ${COMPOSE_PROJECT_NAME}\n"}},
}
_OWNED = {"uid": "33", "gid": "34", "mode": "0440"}


def _each(key: str, *values: object) -> list[Keys]:
    return [{key: value} for value in values]


# A service gets at most one choice of each subject. "@" stands for its name, and "#" for its two-digit number.
_CHOICES: dict[str, list[Keys]] = {
    "arguments": [
        *_each("command", "/bin/other 'a b' \"\" $$HOME", ["${IN_BOTH}", "", "*"], []),
        *_each("entrypoint", [], "", "/bin/other -x", ["/bin/other", "a b"]),
        {"entrypoint": [], "command": ["/bin/other", "1"]},
        {"entrypoint": [""], "command": "/bin/other 2"},
        {"entrypoint": ["/bin/other"], "command": "3"},
    ],
    "environment": _each(
        "environment",
        {"OVERRIDDEN": "", "NUMBER": 1.5, "FROM_SHELL": None, "MISSING": None, "TEXT": "a=b\n$$c ü"},
        ["FROM_DOTENV", "BOTH=${IN_BOTH}", "DEFAULT=${MISSING:-${FROM_SHELL}}", "HOME=/tmp", "TERM=dumb"],
        {"FROM_IMAGE": None, "OVERRIDDEN": None, "PATH": "/bin:/usr/bin:/usr/sbin", "HOSTNAME": "given"},
    ),
    "env_file": _each("env_file", "a.env", ["a.env", {"path": "b.env", "format": "raw"}]),
    "user": _each("user", "root", "33", "1234", "1234:55", "nobody", "www-data:nogroup"),
    "groups": _each("group_add", ["nogroup"], [77, "78"]),
    "folder": _each("working_dir", "/tmp", "/srv/new/folder"),
    "process": [{"init": True}, {"tty": True}, {"stdin_open": True}, {"read_only": True}, {"oom_score_adj": 300}],
    "rights": [
        {"cap_add": ["NET_ADMIN"], "cap_drop": ["CAP_MKNOD"]},
        {"cap_drop": ["ALL"], "cap_add": ["chown"]},
        {"cap_drop": ["NET_RAW"], "cap_add": ["NET_RAW"]},
        *_each("security_opt", ["no-new-privileges:true"], ["seccomp=unconfined", "label:disable"]),
    ],
    "devices": [
        *_each("devices", ["/dev/zero:/dev/added"], ["/dev/null:/dev/added-null:r"]),
        *_each("device_cgroup_rules", ["b 7:0 rm"], ["b 7:* rwm"], ["c 7:0 r"]),
    ],
    "cpu": [
        {"cpus": 0.75},
        {"cpu_quota": 60000},
        {"cpu_quota": 40000, "cpu_period": 50000},
        {"cpu_quota": -1, "cpu_period": 50000},
        {"cpu_shares": 512},
        {"cpuset": "0"},
    ],
    "memory": [
        {"mem_limit": "64m"},
        {"mem_limit": "64m", "memswap_limit": "96m"},
        {"mem_limit": "48m", "memswap_limit": -1, "mem_swappiness": 10},
        {"mem_reservation": "16m"},
        {"pids_limit": 200},
        {"deploy": {"resources": {"limits": {"memory": "80M", "pids": 300}, "reservations": {"memory": "20M"}}}},
    ],
    "disk": _each(
        "blkio_config",
        {"device_read_bps": [{"path": "/dev/loop0", "rate": "2mb"}]},
        {"device_write_iops": [{"path": "/dev/loop0", "rate": 30}]},
    ),
    "cgroup": _each("cgroup", "private", "host"),
    "ulimits": _each("ulimits", {"nofile": {"soft": 500, "hard": 900}}, {"core": 0, "memlock": 65536}),
    "sysctls": _each("sysctls", {"net.core.somaxconn": 99}, ["kernel.shmmni=77"]),
    "tmpfs": [
        *_each("tmpfs", "/scratch/a", ["/scratch/a:size=1m,mode=700,uid=33,exec", "/scratch/b:ro,noatime"]),
        {"shm_size": "8m"},
    ],
    "secrets": _each("secrets", ["token"], ["variable"], [{"source": "variable", "target": "owned", **_OWNED}]),
    "configs": _each(
        "configs",
        ["settings"],
        [{"source": "inline", "target": "/etc/app/inline"}],
        [{"source": "inline", "target": "/etc/app/owned", **_OWNED}],
    ),
    "hostname": [{"hostname": "host-@"}, {"hostname": "host-@", "domainname": "example.org"}, {"domainname": "lan"}],
    "resolver": [
        *_each("extra_hosts", ["far=192.0.2.1"], {"far": "192.0.2.2", "farther": "192.0.2.3"}),
        *_each("dns_search", "example.org"),
        *_each("dns_opt", ["attempts:1"]),
    ],
    "networks": _each("networks", ["back"], {"default": {"aliases": ["alias-@"]}, "back": None}),
    "container_name": _each("container_name", "named-@"),
    "ports": _each(
        "ports",
        ["${PORTS}0#:8000"],
        ["127.0.0.1:${PORTS}0#:8000"],
        [{"target": 8000, "published": "${PORTS}1#", "app_protocol": "http"}],
        ["${PORTS}0#:8000/udp", "${PORTS}1#:8000"],
    ),
    "without effect": [
        {"expose": [8000], "attach": False},
        {"pull_policy": "never"},
        {"pull_policy": "missing", "annotations": {"a": "b"}},
        {"runtime": "runc", "x-note": "${MISSING}"},
        {"restart": "unless-stopped"},
    ],
}
# A change keeps these, because a deploy refuses to drop data.
_MOUNTS: list[str | Keys] = [
    "@:/data/filled",
    "@:/data/new",
    "@:/data/filled:ro",
    {"type": "volume", "source": "@", "target": "/data/filled", "volume": {"nocopy": True}},
    "./site:/data/site:ro,z",
    "./site:/data/site",
    "./app.conf:/etc/app/bound.conf:ro",
    "./missing-@:/data/missing",
    "./deeply/missing/@:/data/missing:ro",
    {"type": "bind", "source": "${PWD}/absolute-@", "target": "/data/absolute", "bind": {"create_host_path": True}},
    "bound:/data/bound",
    "/data/anonymous",
    {"type": "tmpfs", "target": "/scratch/long", "tmpfs": {"size": "2m"}},
]
_BOUND = {"driver": "local", "driver_opts": {"type": "none", "o": "bind", "device": "./site"}}
# The main file, the file that overrides it, and the lines of .env that select them.
_LAYOUTS = [
    ("compose.yaml", "compose.override.yaml", ""),
    ("base.yml", "more/production.yml", "COMPOSE_FILE=base.yml:more/production.yml\n"),
    ("docker-compose.yml", "docker-compose.override.yml", ""),
    ("compose.yml", "docker-compose.override.yaml", ""),
    ("base.yml", "b.yml", "COMPOSE_PATH_SEPARATOR=,\nCOMPOSE_FILE=base.yml,b.yml\n"),
]
_SHARE_OF_SUBJECTS = 0.45


def _dealt[T](choices: list[T], chance: random.Random) -> Iterator[T]:
    """Yield the choices for ever, each once before any is repeated."""
    while True:
        yield from chance.sample(choices, len(choices))


class Project:
    """The project of a seed."""

    def __init__(self, seed: int, size: int) -> None:
        self._chance = chance = random.Random(seed)
        self._choices = {subject: _dealt(choices, chance) for subject, choices in _CHOICES.items()}
        self._layout = _LAYOUTS[seed % len(_LAYOUTS)]
        self.folder = f"My Shop.{seed}"
        self._written_name = f"written{seed}" if seed % 3 else ""
        self._variable_name = f"variable{seed}" if seed % 3 == 2 else ""
        self.name = self._variable_name or self._written_name or f"myshop{seed}"
        self.services = [f"s{number:02}" for number in range(size)]
        mounts, images = _dealt(_MOUNTS, chance), _dealt(["plain", *IMAGES], chance)
        # By service and subject: whether the keys are in the overriding file, and the keys.
        self._keys: dict[str, dict[str, tuple[bool, Keys]]] = {}
        for number, service in enumerate(self.services):
            fixed: Keys = {"image": f"probe:{next(images)}", "volumes": [next(mounts)]}
            if number % 3:
                fixed["depends_on"] = {self.services[number - 1]: self._dependency()}
            self._keys[service] = {"fixed": (False, fixed)}
            for subject in _CHOICES:
                if chance.random() < _SHARE_OF_SUBJECTS:
                    self._choose(service, subject)
        self.services.append("built")
        self._keys["built"] = {"fixed": (False, {"build": {"context": "built", "args": {"FLAVOR": "${IN_BOTH}"}}})}

    def _dependency(self) -> Keys:
        return {"condition": "service_started", "restart": self._chance.random() < 0.7}

    def _choose(self, service: str, subject: str) -> None:
        self._keys[service][subject] = self._chance.random() < 0.3, next(self._choices[subject])
        if _fails_with_compose(self.keys_of(service)):
            del self._keys[service][subject]

    def change(self) -> None:
        """Add, replace and remove keys of some services, and give one a new folder."""
        changed = self._chance.sample(self.services[:-1], len(self.services) // 2)
        self._keys[changed[0]]["fixed"][1]["volumes"].append("./added:/data/added")
        for service in changed:
            # Several, because Compose also recreates a container for a key without effect.
            for subject in self._chance.sample(list(_CHOICES), 8):
                if self._keys[service].pop(subject, None) is None or self._chance.random() < 0.6:
                    self._choose(service, subject)

    def keys_of(self, service: str) -> Keys:
        return _of_service(
            {key: value for _, keys in self._keys[service].values() for key, value in keys.items()}, service
        )

    def names_for(self, service: str) -> list[str]:
        """Return the names that a service looks up: those that it and its neighbors may have."""
        number = self.services.index(service)
        near = [self.services[(number + step) % len(self.services)] for step in (-1, 0, 1)]
        return [f"{prefix}{other}" for other in near for prefix in ("", "alias-", "named-", "host-")]

    def ports(self) -> list[str]:
        """Return the last three digits of each port that may be published."""
        return [f"{digit}{service[1:]}" for service in self.services[:-1] for digit in "01"]

    def write(self, parent: Path) -> None:
        """Write the Compose files, and the other files if they are missing."""
        main, override, selection = self._layout
        first: Keys = {"services": {"off": {"image": "${MISSING}", "profiles": ["off"]}}, **_OBJECTS}
        first["volumes"] = {"bound": _BOUND, **dict.fromkeys(self.services)}
        first |= {"name": self._written_name} if self._written_name else {}
        second: Keys = {"services": {service: {} for service in self.services}}
        for service, subjects in self._keys.items():
            first["services"][service] = {}
            for overrides, keys in subjects.values():
                (second if overrides else first)["services"][service] |= _of_service(keys, service)
            # The other file's variables are merged with these.
            file = second if "environment" in first["services"][service] else first
            file["services"][service]["environment"] = {"SERVICE": service, "PROJECT": "${COMPOSE_PROJECT_NAME}"}
        dotenv = _DOTENV + selection + (self._variable_name and f"COMPOSE_PROJECT_NAME={self._variable_name}\n")
        texts = {main: json.dumps(first, indent=1), override: json.dumps(second, indent=1), ".env": dotenv}
        for name, text in (_FILES | texts).items():
            path = parent / self.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if name in texts or not path.exists():
                path.write_text(text)


def targets_of(keys: Keys) -> set[str]:
    """Return the paths of a service's mounts, with the VOLUME of its image."""
    mounts = (one.split(":")[:2][-1] if isinstance(one, str) else one["target"] for one in keys.get("volumes", ()))
    return {*mounts, *(["/data/empty"] if keys.get("image") == "probe:user" else [])}


def _fails_with_compose(keys: Keys) -> bool:
    if "cpus" in keys and "deploy" in keys:
        return True
    # Compose copies the secrets and configs that have no file into the container, which does not always work.
    copied = [one for one in (*keys.get("secrets", ()), *keys.get("configs", ())) if one not in ("token", "settings")]
    has_user = "user" in keys or keys["image"] == "probe:user"
    return any(keys.get("read_only") or (has_user and "uid" in one) for one in copied)


def _of_service(keys: Keys, service: str) -> Keys:
    return json.loads(json.dumps(keys).replace("@", service).replace("#", service[1:]))
