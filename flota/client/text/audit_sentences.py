"""Records of the audit log as sentences: "ann updated service shop_web." Pure."""

import re
import time

from flota.specs.syntax.units import format_cpus, format_size
from flota.v1.audit_pb2 import AuditChange, AuditRecord

# Phrases for calls whose name does not read as verb plus object. {} is replaced by the record's subject.
_PHRASES = {
    "AcceptInvitation": "accept an invitation",
    "ApplyStack": "deploy stack {}",
    "ApplyStackInParts": "deploy stack {}",
    "Attach": "attach to task {}",
    "AttachTo": "attach to container {}",
    "BackUp": "back up {}",
    "BeginUpgrade": "begin the upgrade of node {}",
    "CancelVolumeMove": "cancel the move of volume {}",
    "CertifyUser": "create a certificate for user {}",
    "CheckChanges": "check a change of {}",
    "CheckNodeChange": "check a change of node {}",
    "CheckRegistryAuth": "log in to a registry",
    "ContainerChanges": "read the changes of container {}",
    "ContainerLogs": "read the logs of container {}",
    "ContainerSizes": "read the sizes of containers",
    "Copy": "copy files of task {}",
    "CopyPackage": "copy a package to node {}",
    "CreateDebugTask": "start a debug container beside task {}",
    "CreateRunTask": "run a one-off task of service {}",
    "DecideRelease": "promote or abort the release of stack {}",
    "Events": "read the events",
    "Exec": "run a command in task {}",
    "ExecIn": "run a command in container {}",
    "Forward": "forward a port to {}",
    "GetCaller": "read their own user",
    "GetCluster": "read the swarm's settings",
    "GetJoinTokens": "read the join tokens",
    "GetPackage": "get a package from node {}",
    "GetUnlockKey": "read the unlock key",
    "HoldRight": "keep a connection open",
    "Info": "read the node's details",
    "ListAudit": "read the audit log",
    "OpenSession": "log in by {}",
    "PauseUpdate": "pause the update of service {}",
    "PlanFollowing": "read the plan of a repository for stack {}",
    "PlanStackAbort": "plan the abort of the release of stack {}",
    "PlanStackFolders": "plan the folders of stack {}",
    "PlanStackInParts": "plan stack {}",
    "PlanStackSync": "plan the sync of stack {}",
    "PromoteUpdate": "promote the update of service {}",
    "PromoteVolume": "promote a copy of volume {}",
    "PurgeLogs": "purge the logs of {}",
    "PutPackage": "upload a package to node {}",
    "QueueForStack": "wait to change stack {}",
    "RedeemCode": "get a certificate by {}",
    "RemoveBackups": "remove backups of {}",
    "RemoveStackVolumes": "remove the volumes of stack {}",
    "RenewCertificate": "renew a certificate",
    "RestoreFiles": "restore files of {}",
    "RestoreVolume": "restore a backup of {}",
    "ResumeUpdate": "resume the update of service {}",
    "RollbackService": "roll back service {}",
    "RollbackStack": "roll back stack {}",
    "RunService": "start a run of service {}",
    "StackWebhook": "call the webhook of stack {}",
    "Stats": "read the resource usage of {}",
    "StatsOf": "read the resource usage of container {}",
    "Status": "read the node's status",
    "SubscribeLogs": "read the logs of {}",
    "SuspendStack": "suspend or resume stack {}",
    "Top": "list the processes of {}",
    "TopOf": "list the processes of container {}",
    "TransferOwnership": "transfer the schedules and followed stacks of user {}",
    "UndoRestore": "undo a restore with volume {}",
    "UpdateCluster": "update the swarm's settings",
    "VerifyBackup": "test a backup of {}",
    "VerifyCopy": "test a copy of volume {}",
    "WaitContainer": "wait for container {}",
    "Watch": "watch the swarm's changes",
    "WatchStackRun": "watch a deploy",
}
_REGULAR = """
abort acknowledge accept attach back connect create deploy export follow import invite load move pause promote prune
pull push rebalance reboot recover remove rename renew restore resume roll save signal start suspend sync test unfollow
update finish forward purge upload call check confirm explain inspect list resolve wait watch
"""
_PAST = {verb: f"{verb.removesuffix('e')}ed" for verb in _REGULAR.split()} | {
    "begin": "began",
    "build": "built",
    "cancel": "cancelled",
    "commit": "committed",
    "copy": "copied",
    "get": "fetched",
    "keep": "kept",
    "log": "logged",
    "plan": "planned",
    "put": "uploaded",
    "read": "read",
    "retry": "retried",
    "run": "ran",
    "set": "set",
    "stop": "stopped",
    "tag": "tagged",
    "transfer": "transferred",
    "undo": "undid",
    "write": "wrote",
}
_VERBS = re.compile(r"^\w+|(?<= or )\w+")
# One part of a field's path: its name, and the key or index of an entry.
_PART = re.compile(r"(\w+)(?:\[([^\[]*?)\](?=[. ]|$))?")
# The maps whose keys may be numbers. Other numbers count the entries of a list from 0.
_NAMED_ENTRIES = ("env", "labels", "users")
# The users' words for the end of a path. An empty one marks a message that only groups fields.
_FIELD_WORDS = {
    "annotations": "",
    "container": "",
    "endpoint": "",
    "orchestration": "",
    "replicated": "",
    "resources": "",
    "root_ca": "",
    "status": "",
    "task": "",
    "args": "command",
    "command": "entrypoint",
    "desired_role": "role",
    "dir": "working directory",
    "env": "variables",
    "expires_at": "expiry",
    "force_update": "number of forced restarts",
    "healthcheck": "health check",
    "limits.memory_bytes": "memory limit",
    "limits.nano_cpus": "CPU limit",
    "nano_cpus": "CPUs",
    "pids_limit": "process limit",
    "quota.memory_bytes": "memory quota",
    "quota.nano_cpus": "CPU quota",
    "read_only": "read-only flag",
    "reservations.memory_bytes": "memory reservation",
    "reservations.nano_cpus": "CPU reservation",
    "sign_on": "single sign-on",
    "stopped": "state “stopped”",
}


def sentence(record: AuditRecord) -> str:
    """Describe who made the call and what it did, or tried to do if it failed."""
    who = "The leader" if record.who == "leader" else record.who.removeprefix("user ")
    return f"{who} {action(record)}{f', via {via(record)}' if via(record) else ''}."


def via(record: AuditRecord) -> str:
    """Describe what else took part in a call with the caller's rights: a webhook, or the input of other users."""
    if record.suppliers:
        return f"input of {', '.join(f'user {name}' for name in record.suppliers)}"
    return "webhook" if record.by_webhook else ""


def action(record: AuditRecord) -> str:
    """The sentence's predicate, such as "updated service web" or "tried to remove node w1"."""
    words = re.sub(r"(?<=.)(?=[A-Z])", " ", record.call).lower()
    phrase = _PHRASES.get(record.call, f"{words} {{}}")
    if phrase.partition(" ")[0] not in _PAST:
        # An unknown call, probably from a newer release.
        phrase = f"{'call' if record.error else 'called'} {record.call}{' on {}' if record.subject else ''}"
    elif not record.error:
        phrase = _VERBS.sub(lambda verb: _PAST[verb[0]], phrase)
    phrase = phrase.replace("{}", record.subject) if record.subject else re.sub("( of| to| by)? {}", "", phrase)
    return f"{'tried to ' if record.error else ''}{phrase}"


def change_sentence(change: AuditChange) -> str:
    """Describe one changed field."""
    if change.field == "…":
        return "Changed more fields."
    field, old, new = _field_words(change.field), _value(change.field, change.old), _value(change.field, change.new)
    if old and new and old != new:
        return f"Changed {field} from {old} to {new}."
    if old == new:
        return f"Changed {field}."
    return f"Set {field} to {new}." if new else f"Removed {field}, which was {old}."


def _field_words(path: str) -> str:
    """Return "the CPU quota of user ann" for `users[ann].quota.nano_cpus`."""
    if (listed := path.removesuffix(" (order)")) != path:
        return f"the order of {_field_words(listed)}"
    # The innermost object comes first. Each entry of a list or map is an object.
    objects: list[str] = []
    words: list[str] = []
    parent = ""
    for name, key in _PART.findall(path):
        if f"{parent}.{name}" in _FIELD_WORDS:
            words[-1] = _FIELD_WORDS[f"{parent}.{name}"]
        else:
            words.append(_FIELD_WORDS.get(name, re.sub("_(bytes|at)$", "", name).replace("_", " ")))
        if key:
            entry = " ".join(filter(None, words)).removesuffix("s")
            objects.insert(0, f"{entry} {int(key) + 1 if key.isdecimal() and name not in _NAMED_ENTRIES else key}")
            words = []
        parent = name
    if words:
        objects.insert(0, f"the {' '.join(filter(None, words)) or parent.replace('_', ' ')}")
    return " of ".join(objects)


def _value(path: str, text: str) -> str:
    """Return a number in the unit in which users write it."""
    if not text.isdecimal():
        return text
    if path.endswith("nano_cpus"):
        return format_cpus(int(text))
    if path.endswith("_bytes"):
        return format_size(int(text))
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(int(text))) if path.endswith("_at") else text
