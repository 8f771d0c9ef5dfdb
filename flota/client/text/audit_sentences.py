"""Records of the audit log as sentences: "ann updated service shop_web." Pure."""

import re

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
    "ContainerChanges": "read the changes of container {}",
    "Copy": "copy files of task {}",
    "CopyPackage": "copy a package to node {}",
    "CreateDebugTask": "start a debug container beside task {}",
    "CreateRunTask": "run a one-off task of service {}",
    "DecideRelease": "promote or abort the release of stack {}",
    "Exec": "run a command in task {}",
    "ExecIn": "run a command in container {}",
    "Forward": "forward a port to {}",
    "GetJoinTokens": "read the join tokens",
    "GetPackage": "get a package from node {}",
    "GetUnlockKey": "read the unlock key",
    "OpenSession": "log in by {}",
    "PauseUpdate": "pause the update of service {}",
    "PlanFollowing": "read the plan of a repository for stack {}",
    "PromoteUpdate": "promote the update of service {}",
    "PromoteVolume": "promote a copy of volume {}",
    "PurgeLogs": "purge the logs of {}",
    "PutPackage": "upload a package to node {}",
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
    "SuspendStack": "suspend or resume stack {}",
    "TransferOwnership": "transfer the schedules and followed stacks of user {}",
    "UpdateCluster": "update the swarm's settings",
    "UndoRestore": "undo a restore with volume {}",
    "VerifyBackup": "test a backup of {}",
    "VerifyCopy": "test a copy of volume {}",
}
_REGULAR = """
abort acknowledge accept attach back connect create deploy export follow import invite load move pause promote prune
pull push rebalance reboot recover remove rename renew restore resume roll save signal start suspend sync test unfollow
update finish forward purge upload
"""
_PAST = {verb: f"{verb.removesuffix('e')}ed" for verb in _REGULAR.split()} | {
    "begin": "began",
    "build": "built",
    "cancel": "cancelled",
    "commit": "committed",
    "copy": "copied",
    "get": "fetched",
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
    return f"{'tried to ' if record.error else ''}{phrase.replace('{}', record.subject).rstrip()}"


def change_sentence(change: AuditChange) -> str:
    """Describe one changed field."""
    if change.old and change.new:
        values = f" from {change.old} to {change.new}" if change.old != change.new else ""
        return f"Changed {change.field}{values}."
    if change.new or change.old:
        return (
            f"Set {change.field} to {change.new}." if change.new else f"Removed {change.field}, which was {change.old}."
        )
    return "Changed more fields." if change.field == "…" else f"Changed {change.field}."
