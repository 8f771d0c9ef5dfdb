"""What scripts can ask: the lists with their filters, and the other read-only commands and requests.

A question is a tuple of words. Its objects are those of population.py.
"""

import json
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import combinations
from urllib.parse import quote

# The value of a filter that stands for the beginning of the first row's ID.
FIRST_ID = "FIRST-ID"
LABELS = "tier=web team tier= tier=db"
NAMES = "web shop eb my-web.2 ^web$ WEB ("
# All lists print their rows with the same code, so only these get each field alone and each kind of template.
# What `volume ls` asks the nodes depends on the template's fields.
_IN_EVERY_FORMAT = {"service ls", "task ls", "volume ls", "volume ls --here"}


@dataclass(frozen=True)
class Listing:
    """A command that prints rows."""

    line: str
    # The fields that tell its rows apart. --quiet prints the first.
    identity: str
    # Each filter's values. The first must match a row, and is also paired with each other filter's first.
    # A filter without values is only asked for what no row has.
    values: Mapping[str, str] = field(default_factory=dict)
    # Whether each answer runs restic. Filters are then combined with fewer formats.
    is_slow: bool = False
    # Whether another listing has the same code for its filters and rows. Each filter then gets only one value.
    is_variant: bool = False

    def __str__(self):
        return self.line

    def question(self, filters=(), options=()):
        return (*shlex.split(self.line), *(f"--filter={text}" for text in filters), *options)

    def objects(self, client, filters=(), *, may_be_cached=True):
        answer = client.ask(self.question(filters, ("--format=json",)), may_be_cached=may_be_cached)
        assert answer.status == 0, answer
        return [json.loads(line) for line in answer.out.splitlines()]

    def _values(self, client):
        first = self.objects(client)[0]
        prefix = str(first.get("ID") or first.get("Id"))[:8]
        return {key: values.replace(FIRST_ID, prefix).split() for key, values in self.values.items()}

    def matching_filters(self, client):
        """Return one filter for each key."""
        return [f"{key}={values[0]}" for key, values in self._values(client).items() if values]

    def pairs(self, client):
        """Return each pair of keys, with values that match a row."""
        return list(combinations(self.matching_filters(client), 2))

    def selections(self, client, is_thorough):
        """Return no filter, each filter alone, and two values of each key. If thorough, also each pair of keys.

        test_properties.py checks that a pair lists the intersection of its filters' rows.
        """
        if self.is_variant and not is_thorough:
            return [(), *zip(self.matching_filters(client))]
        selections = [()]
        for key, values in self._values(client).items():
            filters = [f"{key}={value}" for value in (*values, "nothing")]
            selections += [*zip(filters), tuple(filters[:2])]
        return selections + (self.pairs(client) if is_thorough else [])

    def plain_selections(self, client):
        """Return no filter, and for each key a filter that matches a row and one that matches none."""
        return [(), *zip(self.matching_filters(client)), *((f"{key}=nothing",) for key in self.values)]

    def all_fields(self, client):
        """Return a template with every field, the identity first. Some fields make a command ask another source."""
        names = dict.fromkeys([*self.identity.split(), *self.objects(client)[0]])
        return "\t".join(f"{{{{.{name}}}}}" for name in names)

    def questions(self, client, is_thorough):
        """Yield rare formats without filters, the main formats with rows and without, and JSON with the rest.

        test_properties.py checks that the other formats list the same rows as JSON.
        """
        everything = self.all_fields(client)
        flags = [(flag,) for flag in command_of(self.line, client)["flags"]]
        formats = ["yaml", f"table {everything}"]
        if is_thorough or self.line in _IN_EVERY_FORMAT:
            formats += ["table", "{{json .}}", "{{.Nothing}}", *everything.split("\t")]
        for options in [*flags, *((f"--format={form}",) for form in formats)]:
            yield self.question((), options)
        plain = self.plain_selections(client)
        for filters in [()] if self.is_slow else dict.fromkeys([*plain[: 2 if is_thorough else 1], plain[-1]]):
            for options in [(), ("--quiet",), (f"--format={everything}",)]:
                yield self.question(filters, options)
        yield from (self.question(filters, ("--format=json",)) for filters in self.selections(client, is_thorough))


class DockerListing(Listing):
    """A list of Docker's API. `line` is its path."""

    def question(self, filters=(), options=()):
        wanted = {}
        for key, _, value in (text.partition("=") for text in filters):
            wanted.setdefault(key, []).append(value)
        separator = "&" if "?" in self.line else "?"
        return "GET", f"{''.join(options)}{self.line}{separator}filters={quote(json.dumps(wanted))}"

    def objects(self, client, filters=(), *, may_be_cached=True):
        answer = client.ask(self.question(filters), may_be_cached=may_be_cached)
        assert answer.status == 0, answer
        document = json.loads(answer.out)
        return document["Volumes"] if isinstance(document, dict) else document

    def questions(self, client, is_thorough):
        """Yield the list in old versions of the API, and each selection in the newest."""
        yield from (self.question((), (version,)) for version in ("/v1.24", "/v1.41", "/v1.44"))
        yield from (self.question(filters) for filters in self.selections(client, is_thorough))


def command_name(line, client):
    """Return the name of the command that `line` begins with."""
    return max((name for name in client.commands if f"{line} ".startswith(f"{name} ")), key=len)


def command_of(line, client):
    return client.commands[command_name(line, client)]


_SERVICES = {"id": FIRST_ID, "label": LABELS, "mode": "global replicated replicated-job", "name": f"shop {NAMES}"}
_NODE_TASKS = {"id": FIRST_ID, "label": LABELS, "name": "shop_web web.1", "desired-state": "running shutdown Ready"}
_TASKS = _NODE_TASKS | {"node": "m1 w1 w self"}
_NODES = {"id": FIRST_ID, "name": "w1 m", "label": "", "node.label": LABELS, "membership": "accepted pending"}
_NODES |= {"role": "worker manager"}
_NETWORKS = {"id": FIRST_ID, "name": NAMES, "label": LABELS, "driver": "overlay bridge", "scope": "swarm local"}
_NETWORKS |= {"type": "custom builtin", "dangling": "true false"}
_FILES = {"id": FIRST_ID, "name": NAMES, "names": "web we", "label": LABELS}
_VOLUMES = {"name": NAMES, "label": LABELS, "driver": "local", "dangling": "true false"}
_IMAGES = {"reference": "shop/* busybox *:1", "label": LABELS, "dangling": "false true"}
_BACKUPS = {"id": FIRST_ID, "node": "m1", "kind": "manual"}
_CONTAINERS = {"id": FIRST_ID, "name": "alone ^/done$ web", "label": LABELS, "status": "running exited", "exited": "0"}
_CONTAINERS |= {"ancestor": "busybox", "before": "done", "since": "alone", "volume": "web /data", "network": "web"}
_CONTAINERS |= {"publish": "8090", "expose": "80", "health": "none healthy", "is-task": "false true"}
_TARGET = "--password-file key $PWD/nas"

COMMANDS = [
    Listing("service ls", "ID", _SERVICES),
    Listing("service ps shop_web shop_webhook web", "ID", _TASKS, is_variant=True),
    Listing("service history shop_web", "Revision", {"revision": "1 2", "why": "created", "image": "busy"}),
    Listing("service runs nightly", "Run", {"run": "manual-1 manual", "state": "succeeded failed"}),
    Listing("stack ls", "Name", {"name": "shop sh", "state": ""}),
    Listing("stack services shop", "ID", _SERVICES, is_variant=True),
    Listing("stack ps shop", "ID", _TASKS, is_variant=True),
    Listing("stack history shop", "Revision", {"revision": "1 2", "by": "root@m1", "outcome": "converged failed"}),
    Listing("task ls --all", "ID", _TASKS),
    Listing("task ls", "ID"),
    Listing("node ls", "ID", _NODES),
    Listing("node ps m1 w1", "ID", _NODE_TASKS, is_variant=True),
    Listing("network ls", "ID", _NETWORKS),
    Listing("route ls", "Route", {"route": "shop blog.test", "service": "web", "port": "80 81", "state": "open"}),
    Listing("secret ls", "ID", _FILES),
    Listing("config ls", "ID", _FILES),
    Listing("volume ls", "Name Node", _VOLUMES | {"node": "m1 w1 self"}),
    Listing("volume ls --here", "Name", _VOLUMES),
    Listing("volume ls --node w1", "Name", {"name": "web", "label": "tier", "dangling": "true"}),
    Listing("volume moves", "Volumes", {"volume": "moved", "from": "m1", "to": "m1", "cause": "user", "state": "done"}),
    Listing("image ls", "ID Repository Tag", _IMAGES),
    Listing("image ls --all-nodes", "ID Repository Tag Node", _IMAGES),
    Listing("volume backup ls", "Volume Target", {"volume": "moved", "target": "nas usb", "state": "ok", "node": "w1"}),
    Listing("volume backup ls --from nas shop_data", "ID", _BACKUPS, is_slow=True, is_variant=True),
    Listing("backup ls --from nas", "ID", _BACKUPS, is_slow=True),
    Listing(f"backup fetch {_TARGET}", "ID", _BACKUPS, is_slow=True, is_variant=True),
    Listing(f"backup contents {_TARGET}", "Name Kind", {"kind": "volume", "name": "shop", "swarm": ""}, is_slow=True),
    Listing("backup target ls", "Name", {"name": "nas u", "url": "/"}),
    Listing("notify ls", "Name", {"name": "hook p", "on": "run certificate", "status": "ok"}),
    Listing("notify alerts", "ID", {"id": FIRST_ID, "topic": "run node"}),
    Listing(
        "problem history",
        "ID",
        {"code": "job-failed", "kind": "service", "name": "failed", "severity": "warning critical", "stack": ""},
    ),
    Listing("user ls", "Name", {"name": "ann b", "role": "operator viewer", "stack": "shop"}),
    Listing("context ls", "Name", {"name": "ann b", "current": "false true"}),
    Listing(
        "audit",
        "Subject Time Call",
        {"who": "root ann", "address": "", "call": "CreateSecret", "subject": "web", "result": "done refused"},
    ),
]
DOCKER_LISTS = [
    DockerListing("/services?status=true", "ID", _SERVICES),
    DockerListing("/tasks", "ID", _NODE_TASKS | {"node": "m1 w1", "service": "web shop_web"}),
    DockerListing("/nodes", "ID", _NODES),
    DockerListing("/networks", "Id", _NETWORKS),
    DockerListing("/secrets", "ID", _FILES),
    DockerListing("/configs", "ID", _FILES),
    DockerListing("/volumes", "Name", _VOLUMES),
    DockerListing("/images/json", "Id", _IMAGES | {"before": "shop/web:1", "since": "busybox", "until": "0s"}),
    DockerListing("/containers/json?all=true", "Id", _CONTAINERS),
    DockerListing("/containers/json", "Id"),
]
LISTINGS = [*COMMANDS, *DOCKER_LISTS]

# Read-only commands that are no lists. Each is asked plainly, as JSON and YAML, and with each of its flags.
REPORTS = [
    "service inspect shop_web web nightly failed",
    "service explain my-web",
    "service diff shop_web",
    "stack export shop",
    "stack config -c shop.yml",
    "stack diff -c shop.yml shop",
    "stack lint -c shop.yml",
    "task inspect shop_web.1",
    "node inspect m1 w1",
    "network inspect web ingress",
    "route explain http://shop.test/",
    "secret inspect web my-web",
    "config inspect web my-web",
    "volume inspect shop_data moved",
    "image inspect busybox shop/web:1",
    "volume backup ls --files --from nas shop_data",
    "backup inspect swarm.backup",
    "system df",
    "status",
    "info",
    "whoami",
]
# The reports that find something in this swarm, and say so by their exit status.
STATUS_OF_FINDINGS = {"stack diff -c shop.yml shop": 2, "stack lint -c shop.yml": 1}
REQUESTS = ["/services/shop_web", "/nodes/w1", "/networks/web", "/secrets/web", "/configs/web", "/volumes/web"]
REQUESTS += ["/images/busybox/json", "/images/busybox/history", "/containers/alone/json", "/swarm", "/plugins"]
EVENT_FILTERS = ["event=create", "type=service", "type=secret", "service=web", "task=web", "node=w1", "network=web"]
EVENT_FILTERS += ["secret=web", "config=web", "stack=shop", "image=busy", "scope=swarm", "container=web", "daemon=w1"]


def report_questions(line, client):
    flags = [(flag,) for flag in command_of(line, client)["flags"]]
    for options in [(), ("--format=json",), ("--format=yaml",), *flags]:
        yield (*shlex.split(line), *options)


def event_questions(until):
    """Yield the questions for the events before a time in Unix seconds."""
    events = Listing(f"events --since 1 --until {until}", "")
    for form in ("json", "yaml", "{{.Type}} {{.Action}} {{.Actor.ID}} {{.Time}}"):
        yield events.question(["type=service"], [f"--format={form}"])
    # Each answer reads all events, so filters are paired only with the first.
    for filters in [(), *zip(EVENT_FILTERS), *((EVENT_FILTERS[0], other) for other in EVENT_FILTERS[1:])]:
        yield events.question(filters)
