"""Collects everything that a user can read about a swarm's stacks, to search it for the values of secrets."""

import html
import json
import re
import urllib.error
import urllib.request
import zlib
from collections.abc import Iterator, Sequence
from compression import zstd
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message

from flota.lab import LabNode
from flota.rpc.auth.rights import NEEDED
from flota.rpc.contract import methods
from flota.v1.objects_pb2 import Task
from tests.cluster import forking
from tests.cluster.dashboard.scene import dashboard

# `e` makes `ps` append each process's environment to its command.
PS_ARGUMENTS = ("ax", "ww", "e")
_STREAMS = ("Watch", "Events", "SubscribeLogs")


def _stacks(tasks: Sequence[Task]) -> set[str]:
    return {task.service_annotations.labels.get("com.docker.stack.namespace") for task in tasks} - {None}


def _requests(name: str, fields: Sequence[str], tasks: Sequence[Task]) -> list[dict]:
    """Return one request for each object that the call can refer to."""
    ids = {"task_id": [task.id for task in tasks], "service_id": [task.service_id for task in tasks]}
    ids["secret_id"] = sorted({one.secret_id for task in tasks for one in task.spec.container.secrets})
    kinds = [{"kind": kind} for kind in ("service", "task", "secret", "config")]
    special = {
        "Watch": [{"selectors": kinds, "include_existing": True}],
        "Events": [{"since": {"seconds": 1}}],
        "SubscribeLogs": [{"selector": {"service_ids": ids["service_id"]}}],
        "GetStack": [
            {"name": stack, "with_revisions": True, "with_source": source}
            for stack in _stacks(tasks)
            for source in (False, True)
        ],
        "PlanStack": [{"name": stack, "input": {"revision": 1}} for stack in _stacks(tasks)],
        "PlanStackAbort": [{"name": stack} for stack in _stacks(tasks)],
        "Top": [{"task": task.id, "ps_arguments": arguments} for task in tasks for arguments in ((), PS_ARGUMENTS)],
    }
    return special.get(name) or [{field: id} for field in ids if field in fields for id in ids[field]] or [{}]


def _leaves(message: Message) -> Iterator[bytes]:
    """The message, and the content of its compressed fields."""
    yield message.SerializeToString()
    for field, value in message.ListFields():
        for part in value if field.is_repeated else [value]:
            if isinstance(part, Message):
                yield from _leaves(part)
            elif isinstance(part, bytes):
                with suppress(zlib.error):
                    yield zlib.decompress(part)
                with suppress(zstd.ZstdError):
                    yield zstd.decompress(part)


def api_answers(manager: LabNode, certificates: Path, tasks: Sequence[Task]) -> dict[str, bytes]:
    """Return the responses that a user gets from each read call."""
    files = ((certificates / name).read_bytes() for name in ("ca.pem", "key.pem", "cert.pem"))
    options = [("grpc.ssl_target_name_override", "swarm-manager"), ("grpc.enable_http_proxy", 0)]
    others = (*_STREAMS, "GetStack", "PlanStack", "PlanStackAbort", "ExplainService", "Top")
    found = {}
    with grpc.secure_channel(f"{manager.address}:2377", grpc.ssl_channel_credentials(*files), options) as channel:
        for path in NEEDED:
            service, name = path[1:].split("/")
            if not (methods()[path].only_reads or name in others) or name == "GetPackage":
                continue
            method = descriptor_pool.Default().FindServiceByName(service).methods_by_name[name]
            request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
            call = channel.unary_stream(path, request.SerializeToString, response.FromString)
            parts: list[bytes] = []
            for fields in _requests(name, list(method.input_type.fields_by_name), tasks):
                try:
                    for answer in call(request(**fields), timeout=30):
                        parts += _leaves(answer)
                        if name == "Watch" and not answer.kind:
                            break
                except grpc.RpcError as error:
                    if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
                        pytest.fail(f"{name} did not end")
                    parts.append(error.details().encode())
            found[name] = b"".join(parts)
    return found


def command_outputs(manager: LabNode, certificates: Path, commands: Sequence[str]) -> dict[str, bytes]:
    """Return the output of each `flota` command for a user, whether or not it succeeds."""
    outputs = {}
    for command in commands:
        done = forking.flota("-H", f"tcp://{manager.address}", *command.split(), FLOTA_CERT_PATH=str(certificates))
        outputs[command] = (done.stdout + done.stderr).encode()
    return outputs


def dashboard_pages(manager: LabNode, certificates: Path, tasks: Sequence[Task]) -> dict[str, bytes]:
    """Crawl the dashboard as a user. Return every linked page and each stack's editor."""
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
    with dashboard(f"tcp://{manager.address}", FLOTA_CERT_PATH=str(certificates)) as link:
        base, found = link.partition("/enter")[0], {}
        waiting = [link.removeprefix(base), *(f"/stacks/{stack}/edit" for stack in _stacks(tasks))]
        for path in waiting:
            try:
                with browser.open(base + path, timeout=60) as response:
                    text = response.read().decode()
            except urllib.error.HTTPError as error:
                with error:
                    text = error.read().decode()
            found[path] = html.unescape(text).encode()
            waiting += sorted(set(re.findall(r'<a [^>]*href="(/[^"?#]*)', text)) - set(waiting))
    return found


def docker_answers(manager: LabNode, worker: LabNode, tasks: Sequence[Task]) -> dict[str, bytes]:
    """Return the Docker API's responses to root, who may read more than any role. The tasks run on `worker`."""

    def ask(node: LabNode, path: str, *options: str) -> bytes:
        command = ["curl", "-fsS", "--unix-socket", "/run/flota/docker.sock", *options, f"http://d/{path}"]
        return node.exec(command).stdout.encode()

    found = {path: ask(manager, path) for path in ("services", "tasks", "secrets", "configs")}
    containers = [task.status.container.container_id for task in tasks]
    for container in containers:
        for path in ("json", f"top?ps_args={'+'.join(PS_ARGUMENTS)}"):
            found[f"{container}/{path}"] = ask(worker, f"containers/{container}/{path}")
    committed = json.loads(ask(worker, f"commit?container={containers[-1]}&repo=committed", "-XPOST"))["Id"]
    return found | {"committed image": ask(worker, f"images/{committed}/json")}


def files_with(folder: Path, values: list[bytes]) -> list[Path]:
    found = []
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file() and not path.is_symlink() and any(map(path.read_bytes().__contains__, values)):
                found.append(path)
    return found
