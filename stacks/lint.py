"""`stack lint`: finds valid settings that are probably mistakes.

Each rule is a generator over a finished project, without access to the cluster. Actual errors are refused before any
rule runs.
"""

import re
from collections.abc import Callable, Iterable, Iterator

from flota.specs.findings import Finding, Severity
from flota.specs.images.image_references import ImageReference
from flota.specs.limits import MAX_SPEC_BYTES, spec_too_large
from flota.specs.services.secret_variables import secrets_in
from flota.stacks.compose.loading import Project
from flota.stacks.compose.tree import Items, Map, SourceLocation, WrittenInt, key_path, text_of
from flota.stacks.errors import one_line
from flota.stacks.model import Stack
from flota.stacks.translation.names import scoped

type Rule = Callable[[Map], Iterator[tuple[SourceLocation, str]]]

# These rules cannot tell a mistake without the image or the nodes, so their findings are notes.
_ADVICE = ("health", "local-path")
# Paths that exist on every machine.
_ON_EVERY_NODE = ("/proc", "/sys", "/dev", "/run", "/var/run", "/var/log", "/etc")
# Constraints that only one node can meet.
_ONE_NODE = re.compile(r"node\.(?:hostname|id|ip)\s*==.*", re.IGNORECASE)
_SECRET = re.compile(r"(?:PASSWORD|(?:^|_)(?:PASSWD|PASS|SECRET|TOKEN|(?:API|PRIVATE|SECRET)_KEY))$", re.IGNORECASE)
# scheme://user:password@, unless a template gives the password.
_URL_PASSWORD = re.compile(r"://[^\s/:@]*:(?!\{\{)[^\s/@]+@")
# Values of MYSQL_RANDOM_ROOT_PASSWORD and similar variables, which are not secrets.
_SWITCHES = ("yes", "no", "true", "false", "on", "off", "1", "0")


def is_mistake(finding: Finding) -> bool:
    """Whether the user ought to change the file."""
    return finding.severity >= Severity.WARNING


def line_of(finding: Finding) -> str:
    """Return a finding as `stack lint` prints it. Its code is the rule."""
    text = f"{finding.key}: {finding.text}" if finding.key else finding.text
    text = text if is_mistake(finding) else f"note: {text}"
    return one_line(f"{finding.but(text=text)} [{finding.code}]")


def in_order(findings: Iterable[Finding]) -> list[Finding]:
    """Return the distinct findings in the order of their places."""
    by_place = {(one.file, one.line, one.key, one.code, one.text): one for one in findings}
    return [by_place[place] for place in sorted(by_place)]


def find_all(project: Project, documents: list[Map]) -> list[Finding]:
    """All findings of a finished project; `documents` are its parsed files."""
    found = [_finding(name, location, text) for name, rule in RULES.items() for location, text in rule(project.tree)]
    found += [_finding("decimal-mode", location, text) for tree in documents for location, text in _modes(tree)]
    return in_order(found)


def oversized(project: Project, stack: Stack) -> Iterator[Finding]:
    """The services that managers refuse to create. A deploy leaves that to them, because a stored one may be larger."""
    sizes = {spec.annotations.name: spec.ByteSize() for spec in stack.services}
    for name, _, location in _services(project.tree):
        if (size := sizes.get(scoped(stack.name, name), 0)) > MAX_SPEC_BYTES:
            yield _finding("error", location, spec_too_large(size))


def _finding(rule: str, location: SourceLocation, text: str) -> Finding:
    severity, place = Severity.NOTE if rule in _ADVICE else Severity.WARNING, location.place
    return Finding(text, severity, file=place.file, line=place.line, key=key_path(location.path), code=rule)


def _services(tree: Map) -> Iterator[tuple[str, Map, SourceLocation]]:
    location = SourceLocation(tree.place, ()).of(tree, "services")
    for name, service in tree["services"].items():
        yield name, service, location.of(tree["services"], name)


def _moving_images(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    for _, service, location in _services(tree):
        if not service.get("image"):
            continue
        image = ImageReference.parse(service["image"])
        if not image.digest and image.tag in ("", "latest"):
            yield (
                location.of(service, "image"),
                f"{service['image']} can change over time and differ between nodes: name a version",
            )


def _open_secrets(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    for _, service, location in _services(tree):
        environment = service.get("environment", Map(location.place))
        for key, value in environment.items():
            if advice := _advice_on_password(key, value or ""):
                yield (
                    location.of(service, "environment").of(environment, key),
                    f"everyone who may inspect the service can read it: {advice}, and list NAME under secrets: "
                    "(`x-generate: true` creates a random one)",
                )


def _advice_on_password(key: str, value: str) -> str:
    """Return advice on how to replace a value that looks like a password; otherwise ""."""
    if _URL_PASSWORD.search(value):
        return 'write {{secret "NAME" | urlencode}} for the password in the URL'
    if _SECRET.search(key) and value and value.lower() not in _SWITCHES and not secrets_in(value):
        return 'write {{secret "NAME"}} for the value'
    return ""


def _unused(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    services = tree["services"].values()
    builds = [service["build"] for service in services if service.get("build")]
    used = {
        "networks": {name for service in services for name in service.get("networks", ())},
        "volumes": {mount.get("source") for service in services for mount in service.get("volumes", ())},
        "secrets": {entry["source"] for owner in (*services, *builds) for entry in owner.get("secrets", ())},
        "configs": {entry["source"] for service in services for entry in service.get("configs", ())},
    }
    for section, names in used.items():
        entries = tree.get(section, Map(tree.place))
        for name in entries:
            if name not in names:
                yield SourceLocation(entries.place_of(name), (section, name)), "no service uses it"


def _local_data(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    """Flag replicas that share a named volume. A deploy may refuse them, or give each node its own directory."""
    volumes = tree.get("volumes", {})
    for _, service, location in _services(tree):
        deploy = service.get("deploy", {})
        mounts: Items = service.get("volumes", Items(location.place))
        for index, mount in enumerate(mounts):
            entry = volumes.get(mount.get("source"), {})
            if mount["type"] != "volume" or not mount.get("source") or entry.get("driver_opts"):
                continue
            here = location.of(service, "volumes").of(mounts, index)
            if deploy.get("mode", "replicated") != "replicated" or "{{" in entry.get("name", ""):
                continue
            if deploy.get("replicas", 1) > 1:
                yield here, f"volume {mount['source']} is local: the replicas share it only if they run on one node"


def _local_paths(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    for _, service, location in _services(tree):
        constraints = service.get("deploy", {}).get("placement", {}).get("constraints", ())
        one_node = any(map(_ONE_NODE.fullmatch, constraints))
        mounts: Items = service.get("volumes", Items(location.place))
        for index, mount in enumerate(mounts):
            source = mount.get("source", "")
            everywhere = source == "/" or any(f"{source}/".startswith(f"{path}/") for path in _ON_EVERY_NODE)
            here = location.of(service, "volumes").of(mounts, index)
            if mount["type"] != "bind" or source.startswith("{{"):
                continue
            if not everywhere and not one_node:
                yield (
                    here,
                    f"{source} must be on every node that may run the service: use configs:, secrets: or a volume",
                )


def _health(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    for _, service, location in _services(tree):
        wanted = service.get("depends_on", Map(location.place))
        for other, entry in wanted.items():
            keys = {*tree["services"][other], *tree["services"][other].get("x-flota", ())}
            if entry["condition"] == "service_healthy" and not keys & {"healthcheck", "health_http", "health_tcp"}:
                yield (
                    location.of(service, "depends_on").of(wanted, other),
                    f"{other} has no healthcheck: unless its image has one, healthy only means that it runs",
                )


def _apart(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    for _, service, location in _services(tree):
        wanted = service.get("depends_on", Map(location.place))
        for other in wanted:
            if not set(service["networks"]) & set(tree["services"][other]["networks"]):
                yield (
                    location.of(service, "depends_on").of(wanted, other),
                    f"it shares no network with {other}, so it cannot reach it",
                )


def _ports(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    taken: dict[tuple[str, str], str] = {}
    for name, service, location in _services(tree):
        ports: Items = service.get("ports", Items(location.place))
        start_first = service.get("deploy", {}).get("update_config", {}).get("order") == "start-first"
        for index, port in enumerate(ports):
            here = location.of(service, "ports").of(ports, index)
            published = port.get("published")
            if not published:
                continue
            if port["mode"] == "host":
                if start_first:
                    yield here, "with order: start-first the new task cannot have the port while the old one runs"
                continue
            other = taken.setdefault((published, port["protocol"]), name)
            if other != name:
                yield here, f"port {published}/{port['protocol']} is published by {other}, too"


def _modes(tree: Map) -> Iterator[tuple[SourceLocation, str]]:
    """Flag file modes without a leading zero, which YAML reads as decimal."""
    services = tree.get("services", {})
    location = SourceLocation(tree.place, ()).of(tree, "services")
    for name, service in services.items():
        for section in ("secrets", "configs"):
            entries = service.get(section, Items(location.place))
            for index, entry in enumerate(entries):
                mode = entry.get("mode") if isinstance(entry, Map) else None
                if isinstance(mode, WrittenInt) and not text_of(mode).startswith("0"):
                    here = location.of(services, name).of(service, section).of(entries, index).of(entry, "mode")
                    yield here, f"{text_of(mode)} is decimal: it means {int(mode):04o}; write 0{text_of(mode)}"


RULES: dict[str, Rule] = {
    "apart": _apart,
    "health": _health,
    "local-data": _local_data,
    "local-path": _local_paths,
    "moving-image": _moving_images,
    "open-secret": _open_secrets,
    "port-taken": _ports,
    "unused": _unused,
}
