"""Says what a call does, for messages: users know commands, and not the names of calls. Pure."""

import re

# The calls whose names are not a verb and a noun that users know.
_ACTIONS = {
    "ApplyStack": "deploying a stack",
    "RollbackStack": "rolling back a stack",
    "QueueForStack": "waiting to change a stack",
    "DecideRelease": "promoting or aborting a release",
    "PlanStackAbort": "planning the abort of a release",
    "PlanFollowing": "planning the deploy of a repository",
    "PlanStackFolders": "planning the folders of a stack",
    "CreateFolders": "creating the folders of a project",
    "PlanStackSync": "planning the sync of a stack",
    "CreateRunTask": "running a command in a new task",
    "CreateDebugTask": "debugging a task",
    "Exec": "running a command in a task",
    "ExecIn": "running a command in a container",
    "Attach": "attaching to a task",
    "AttachTo": "attaching to a container",
    "Forward": "forwarding a port",
    "Copy": "copying files",
    "Top": "listing processes",
    "Stats": "reading resource usage",
    "ReadArchive": "copying files from a container",
    "WriteArchive": "copying files to a container",
    "ContainerChanges": "listing the changes of a container",
    "BackUp": "making a backup",
    "UpdateCluster": "changing the swarm's settings",
    "GetJoinTokens": "reading the join tokens",
    "GetUnlockKey": "reading the unlock key",
    "GetDiskUsage": "reading the disk usage",
    "ListAudit": "reading the audit log",
    "CheckRegistryAuth": "logging in to a registry",
    "CertifyUser": "issuing a user's certificate",
    "TransferOwnership": "transferring what a user owns",
    "CreateBridge": "creating a bridge network",
    "RemoveBridge": "removing a bridge network",
    "Init": "creating a swarm",
    "Join": "joining a swarm",
    "Leave": "leaving the swarm",
    "Unlock": "unlocking the swarm",
    "Restore": "restoring the swarm",
    "HandOver": "handing over the leadership",
}
_IRREGULAR = {"get": "reading", "put": "uploading"}
_DOUBLED_ENDING = ("begin", "cancel", "commit", "forget", "plan", "run", "set", "signal", "stop", "swap", "tag")


def action_of(method: str) -> str:
    """Return "building an image" for BuildImage, or for that call's path."""
    name = method.rpartition("/")[2].removesuffix("InParts")
    if name in _ACTIONS:
        return _ACTIONS[name]
    verb, _, noun = re.sub("(?<=.)(?=[A-Z])", " ", name).lower().partition(" ")
    if not noun:
        return "this request"
    stem = verb + verb[-1] if verb in _DOUBLED_ENDING else verb.removesuffix("e")
    article = "" if noun.endswith("s") else "an " if noun.startswith(("a", "e", "i", "o", "up")) else "a "
    return f"{_IRREGULAR.get(verb, f'{stem}ing')} {article}{noun}"
