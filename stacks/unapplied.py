"""Refuses what a stack's files ask for and a deploy cannot apply, unless its last revision had it already. Pure.

Each such entry has a key, which starts with its kind, and a sentence for users. A revision records the entries that it
was deployed with. Releases before 0.11.0 did not, so theirs are read from the revision's warnings and source.
"""

import copy
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.network_options import is_encrypted
from flota.stacks import late_keys
from flota.stacks.late_keys import UNSUPPORTED, WITHHELD
from flota.stacks.model import Stack, StackState
from flota.stacks.records import unpack
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec
from flota.v1.stack_pb2 import StackRevision, StoredRevision

# The keys are "variable NAME", "runtime SERVICE VALUE", "seccomp SERVICE", "network NAME SETTING" and "volume NAME".
VARIABLE, RUNTIME, SECCOMP, NETWORK, VOLUME = "variable", "runtime", "seccomp", "network", "volume"
# Those of mistyped options are "encryption NETWORK" and "access SERVICE TARGET".
ENCRYPTION, ACCESS = "encryption", "access"
# "label SERVICE NAME" is about a value that the files keep secret, and a label would not.
LABEL = "label"
# late_keys.py has two more kinds.
REMEDIES = {
    VARIABLE: "set each variable, or write ${NAME:-} to allow an empty value ($$ is a dollar)",
    RUNTIME: "remove runtime: to run the service without that isolation",
    SECCOMP: "deploy from a machine that has the profile, or remove it from security_opt; "
    "if an earlier release has ignored it, an admin starts it with `flota service update --seccomp-profile FILE`",
    NETWORK: "name a new network that has the setting, so that the services move to it",
    VOLUME: "correct its name, create it with `flota volume create`, or remove `external: true`",
    ENCRYPTION: "write `encrypted` (an existing network needs a new name for that), or remove the option",
    ACCESS: "write `ro` or `rw` as the mount's option",
    LABEL: "put users into a secret (usersFile), and a header into a route's request-header or a file of middlewares; "
    "give a value that is no secret with `flota stack follow --env`",
    UNSUPPORTED: "remove or correct each of these keys",
    WITHHELD: "deploy once without the key, and then add it again",
}

_COMMENT = re.compile(r"(?:^|\s)#.*")
_WITHOUT_DEFAULT = re.compile(r"\$\$|\$(\w+)|\$\{(\w+)\}")
_PROFILE_OPTION = re.compile(r"\bseccomp[:=](?!unconfined|builtin|default\b|\{)\S")
_RUNTIME_KEY = re.compile(r"""\bruntime["']?:\s*["']?([\w.-]+)""")


class Verdict(NamedTuple):
    # What the new revision records.
    entries: dict[str, str]
    # Empty if the deploy may go on.
    refusal: str


def kind_of(key: str) -> str:
    return key.partition(" ")[0]


def variables_among(keys: Iterable[str]) -> list[str]:
    """Return the names of the variables that these keys are about."""
    return sorted(key.partition(" ")[2] for key in keys if kind_of(key) == VARIABLE)


def described(entries: Mapping[str, str]) -> str:
    """Return one line with the entries of each kind, followed by their remedy."""
    parts: list[str] = []
    for kind, remedy in REMEDIES.items():
        if texts := sorted(text for key, text in entries.items() if kind_of(key) == kind):
            parts += [*texts, remedy]
    return "; ".join(parts)


class LastRevisions:
    """The stack's newest revision, and that of each of `services`, as a stack may be deployed from separate files."""

    def __init__(self, past: Sequence[StoredRevision], services: Collection[str] = ()) -> None:
        """`past` has the newest revision first. Slow."""
        self.revisions: list[StackRevision] = []
        self.keys: set[str] = set()
        self._earlier: list[late_keys.EarlierRevision] = []
        self._subjects: set[str] = set()
        wanted = set(services)
        for stored in past:
            if self.revisions and not wanted:
                break
            revision = unpack(stored.content) or StackRevision()
            names = {spec.annotations.name for spec in revision.services}
            if not self.revisions or wanted & names:
                self.revisions.append(revision)
                self.keys.update(_keys_of(revision, stored))
                self._subjects |= names
                if not revision.lists_keys:
                    self._earlier.append(late_keys.EarlierRevision(revision, _COMMENT.sub("", stored.compose.text)))
            wanted -= names

    @classmethod
    def before(cls, stack: Stack, state: StackState, past: Sequence[StoredRevision]) -> LastRevisions:
        """Return the revisions that a deploy of `stack` follows. Slow."""
        return cls(past, state.services.keys() & {spec.annotations.name for spec in stack.services})

    def had(self, key: str) -> bool:
        if late_keys.is_late_key(key):
            return key in self.keys or any(revision.had(*late_keys.parts_of(key)) for revision in self._earlier)
        # An earlier release's warning names the service, but not its runtime.
        return key in self.keys or (kind_of(key) == RUNTIME and " ".join(key.split()[:2]) in self.keys)

    def docker_may_have_had(self, key: str, state: StackState) -> bool:
        """Whether an entry of late_keys.py may be old, because `docker stack deploy` has created its service."""
        name, file_key = late_keys.parts_of(key)
        return name in state.services and name not in self._subjects and late_keys.is_ignored_by_swarm(file_key)


def judge(stack: Stack, state: StackState, last: LastRevisions) -> Verdict:
    """Return what a deploy of `stack` would not apply, and whether it is refused for that."""
    entries = dict(stack.unapplied)
    # The files list each protection of an external network. Only those that an existing one lacks are unapplied.
    networks = {network.spec.annotations.name: network.spec for network in state.all_networks.values()}
    for key in [key for key in entries if kind_of(key) == NETWORK]:
        name, _, setting = key.partition(" ")[2].rpartition(" ")
        if name not in networks or setting in protections_of(networks[name]):
            del entries[key]
    for spec in stack.networks:
        if (existing := state.networks.get(name := spec.annotations.name)) is not None:
            for setting in protections_of(spec) - protections_of(existing.spec):
                entries[f"{NETWORK} {name} {setting}"] = f"network {name} exists, and cannot become {setting}"
    passing = set(filter(last.had, entries))
    if not (last.revisions and all(revision.lists_unapplied for revision in last.revisions)):
        passing.update(entries.keys() & _unrecorded(state))
    passing.update(key for key in entries if kind_of(key) == UNSUPPORTED and last.docker_may_have_had(key, state))
    for key in stack.applied_keys.union(key for key in entries if kind_of(key) == WITHHELD):
        if (last.had(key) or last.docker_may_have_had(key, state)) and late_keys.runs_without(key, state):
            entries[key] = "service {} still runs without its {}".format(*late_keys.parts_of(key))
            passing.add(key)
    for service in stack.services:
        key = f"{SECCOMP} {(name := service.annotations.name)}"
        if name in state.services:
            # A deploy by hand records no secret values, but its labels show them already.
            shown = _labels(service) & _labels(state.services[name].spec)
            passing.update(f"{LABEL} {name} {label}" for label, _ in shown)
        if _running_profile(name, state):
            passing.discard(key)
        elif service.task.container.seccomp_profile and last.had(key):
            # The service has never run under it. An unchanged file must neither restart nor break the service.
            entries[key] = f"service {name} still runs without its seccomp profile"
            passing.add(key)
    return Verdict(entries, described({key: text for key, text in entries.items() if key not in passing}))


def settle_profiles(stack: Stack, state: StackState) -> list[str]:
    """Leave out the profiles in `stack.unapplied`, and keep the text of those that run already. Returns warnings."""
    warnings = []
    stack.services = list(stack.services)
    for index, spec in enumerate(stack.services):
        name, wanted = spec.annotations.name, spec.task.container.seccomp_profile
        running, gap = _running_profile(name, state), stack.unapplied.get(f"{SECCOMP} {name}")
        if wanted and (gap or _is_same_json(wanted, running)):
            stack.services[index] = copy.deepcopy(spec)
            stack.services[index].task.container.seccomp_profile = running
            command = f"flota service update --seccomp-profile FILE {shell_words(name)}"
            warnings += [f"{gap}; to restart it with the profile, an admin runs: {command}"] if gap else []
    return warnings


def _unrecorded(state: StackState) -> Iterator[str]:
    """Yield the keys that the stack may run with already, if an earlier release or another client has deployed it."""
    yield from (f"{ENCRYPTION} {name}" for name in state.networks)
    for name, service in state.services.items():
        mounts = service.spec.task.container.mounts
        yield from (f"{ACCESS} {name} {mount.target}" for mount in mounts if not mount.read_only)
        yield from (f"{LABEL} {name} {label}" for label, _ in _labels(service.spec))


def _labels(spec: ServiceSpec) -> set[tuple[str, str]]:
    return {*spec.annotations.labels.items(), *spec.task.container.labels.items()}


def _running_profile(name: str, state: StackState) -> str:
    return state.services[name].spec.task.container.seccomp_profile if name in state.services else ""


def _is_same_json(text: str, other: str) -> bool:
    with suppress(ValueError, RecursionError):
        return bool(json.loads(text) == json.loads(other))
    return False


def protections_of(spec: NetworkSpec) -> set[str]:
    """Return the settings that protect a network, and that it can get only when it is created."""
    return {word for word, is_set in (("internal", spec.internal), ("encrypted", is_encrypted(spec))) if is_set}


def _keys_of(revision: StackRevision, stored: StoredRevision) -> Iterator[str]:
    yield from revision.unapplied
    yield from revision.unapplied_keys
    if revision.lists_unapplied:
        return
    for spec in revision.networks:
        yield from (f"{NETWORK} {spec.annotations.name} {setting}" for setting in protections_of(spec))
    # The settings of external networks were dropped without a warning.
    external = {one.target for spec in revision.services for one in spec.task.networks}
    external -= {spec.annotations.name for spec in revision.networks}
    for setting in ("internal", "encrypted"):
        if setting in stored.compose.text or not stored.compose.text:
            yield from (f"{NETWORK} {name} {setting}" for name in external)
    services = [spec.annotations.name for spec in revision.services]
    warned = [key for warning in revision.warnings for key in _warned_of(warning, revision.stack, services)]
    yield from warned
    # A revision keeps only some warnings, and a deploy that has changed nothing renews only its source.
    source = _COMMENT.sub("", stored.compose.text)
    used = {plain or braced for plain, braced in _WITHOUT_DEFAULT.findall(source)}
    yield from (f"{VARIABLE} {name}" for name in used.difference(stored.compose.variables))
    yield from (f"{RUNTIME} {name} {value}" for value in set(_RUNTIME_KEY.findall(source)) for name in services)
    if _PROFILE_OPTION.search(source) and SECCOMP not in map(kind_of, warned):
        yield from (f"{SECCOMP} {name}" for name in services)


def _warned_of(warning: str, stack: str, services: Sequence[str]) -> list[str]:
    """Return the keys in a warning of a release before 0.11.0. It names five services, and counts the others."""
    subject, is_unset, _ = warning.partition(" is not set, so an empty string is used")
    if is_unset:
        return [f"{VARIABLE} {subject.partition('the variable ')[2]}"]
    subject, is_ignored, _ = warning.partition(") is ignored")
    key, _, users = subject.rpartition(" (")
    kind = SECCOMP if "security_opt: seccomp" in key else key.rpartition(" ")[2]
    if not is_ignored or kind not in (RUNTIME, SECCOMP):
        return []
    named = services if users.endswith(" more") else [f"{stack}_{user}" for user in users.split(", ")]
    return [f"{kind} {name}" for name in named]
