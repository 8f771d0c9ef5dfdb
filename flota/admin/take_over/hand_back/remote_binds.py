"""The refusal for bind mounts with newer files on another node, and the commands that copy them. Pure."""

import re
from collections.abc import Iterator
from posixpath import normpath

from flota.admin.provisioning.ssh_destinations import destination_for
from flota.admin.take_over.hand_back.facts import Facts, RemoteBind
from flota.client.connection.addresses import parts_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.task_states import is_terminal
from flota.specs.volumes.claims import claims_of

_RSYNC = ("rsync", "-asHAXS", "--numeric-ids", "--delete")


def conflicts(facts: Facts) -> Iterator[str]:
    for bind in facts.remote_binds:
        node = node_name(bind.node)
        if bind.is_compared:
            yield f"flota serves {bind.path} from node {node}, which has a newer {bind.newer_file} than this machine"
        else:
            yield f"flota serves {bind.path} from node {node}, and could not compare all its files with this machine's"


def copy_commands(facts: Facts) -> list[str]:
    """Return commands that check the access, stop the writers, and copy. On shared storage, they change no file."""
    if not facts.remote_binds:
        return []
    paths = {bind.path for bind in facts.remote_binds}
    writers = [
        spec.annotations.name
        for spec in facts.own_specs
        if any(mount.source in paths for mount in claims_of(spec).binds.written.mounts)
    ]
    checks = [_rsync(bind, "--dry-run") for bind in facts.remote_binds]
    copies = [
        _rsync(bind, *_exclusions(bind, facts), f"--backup-dir={normpath(bind.path)}.before-hand-back")
        for bind in facts.remote_binds
    ]
    return [*checks, shell_words("flota", "service", "stop", *writers), *copies]


def _exclusions(bind: RemoteBind, facts: Facts) -> Iterator[str]:
    """Yield flags that spare the bind mounts inside this one whose present data is not on its node."""
    parent = normpath(bind.path)
    tasks = (task for task in facts.tasks if task.node_id != bind.node.id and not is_terminal(task))
    paths = {normpath(mount.source) for task in tasks for mount in claims_of(task).binds.written.mounts}
    for pattern in sorted(path.removeprefix(parent) for path in paths if path.startswith(f"{parent}/")):
        # rsync takes a backslash for an escape only in a pattern with wildcards.
        has_wildcards = re.search(r"[*?\[]", pattern)
        yield "--exclude=" + (re.sub(r"[*?\[\\]", r"\\\g<0>", pattern) if has_wildcards else pattern)


def _rsync(bind: RemoteBind, *flags: str) -> str:
    user, host, port = parts_of(destination_for(bind.node))
    login = [f"--rsh=ssh -p {shell_words(port)}"] if port else []
    if user != "root":
        login.append("--rsync-path=sudo rsync")
    path = normpath(bind.path)
    if bind.newer_file != path:
        path += "/"
    source = f"{user}@{host}:{path}" if user else f"{host}:{path}"
    return shell_words(*_RSYNC, *login, *flags, source, path)
