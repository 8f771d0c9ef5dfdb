"""Makes a stack of a commit. Files come from its checkout alone, and variables from its `.env`."""

import json
import os
from pathlib import Path

import grpc

from flota.base.git import GitError, Remote
from flota.checkout.builds import build_all
from flota.checkout.fetching import Checkout
from flota.checkout.output import BuildOutput
from flota.client.errors import ClientError
from flota.client.registry_auth import credentials_for
from flota.stacks import sops
from flota.stacks.compose.files import read_text, reading_through
from flota.stacks.compose.loading import Source, load
from flota.stacks.errors import ComposeError, one_line
from flota.stacks.model import Stack
from flota.stacks.translation.stack import translate
from flota.v1.following_pb2 import ReadCommitRequest, ReadCommitResponse
from flota.v1.types_pb2 import Mount

# What says nothing about the commit.
_PASSING = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED)


async def read_commit(request: ReadCommitRequest) -> ReadCommitResponse:
    """The stack with its images built, or why there is none."""
    spec, private = request.spec, Path(request.private_folder)
    remote = Remote(spec.url, request.git_credentials, spec.known_hosts, private, nested=True)
    checkout = Checkout(remote, Path(request.folder))
    answer, output = ReadCommitResponse(), BuildOutput()
    try:
        _keep_logins(request.registry_logins, private)
        await checkout.fetch(spec.branch)
        await checkout.fill()
        stack = _load(request, checkout, output)
        answer.built.update(await build_all(stack, checkout, request, output))
        for service in stack.services:
            service.task.container.registry_auth = credentials_for(service.task.container.image)
        answer.stack.CopyFrom(stack.to_message())
    except (GitError, OSError) as error:
        answer.error, answer.may_pass = str(error), True
    except (ComposeError, ClientError) as error:
        answer.error = str(error)
    except grpc.aio.AioRpcError as error:
        answer.error, answer.may_pass = f"the build failed: {error.details()}", error.code() in _PASSING
    answer.commit, answer.error = checkout.commit, one_line(answer.error.replace(f"{checkout.top}/", ""))
    answer.build_output.extend(output.lines())
    return answer


def _keep_logins(config: bytes, home: Path) -> None:
    """Where the client looks for them. Only logins: Docker's file can also name programs to run."""
    try:
        logins = {"auths": json.loads(config)["auths"]} if config else {}
    except (ValueError, KeyError, TypeError):
        raise GitError('the registry secret is no config.json with "auths"') from None
    os.environ["HOME"] = os.environ["DOCKER_CONFIG"] = str(home)
    (home / "config.json").write_text(json.dumps(logins))


def _load(request: ReadCommitRequest, checkout: Checkout, output: BuildOutput) -> Stack:
    encrypted: set[str] = set()

    def opened(path: str, data: bytes) -> bytes:
        plain = sops.decrypted(data, path, request.age_identities)
        if plain is not data:
            encrypted.add(os.path.basename(path))
            output.hide_values(plain)
        return plain

    paths = [str(checkout.top / path) for path in request.spec.paths]
    with reading_through(lambda path: str(checkout.inside(path)), opened):
        try:
            sources = [Source(path, read_text(path)) for path in paths]
            project = load(sources, os.path.dirname(paths[0]), {}, name=request.name)
            stack = translate(project, request.name, building=True)
        except ComposeError as error:
            if os.path.basename(error.file) not in encrypted:
                raise
            # Viewers and notifications get the message, which may quote a value.
            hidden = "the decrypted text is invalid here; `flota stack config` on a decrypted copy says why"
            raise ComposeError(hidden, error.file, error.line, error.key) from None
    if not stack.services:
        raise ComposeError("it has no services; to remove the stack: flota stack rm", paths[0])
    own = (str(checkout.folder), request.private_folder)
    for service in stack.services:
        for mount in service.task.container.mounts:
            source = mount.source if mount.type == Mount.TYPE_BIND else mount.volume_driver.options.get("device", "")
            if source.startswith(own):
                name = service.annotations.name
                raise ComposeError(
                    f"service {name} mounts {source}, which no node has: use configs:, or an absolute path"
                )
    if stack.is_too_large_for_leader:
        raise ComposeError("the stack is too large for the managers to deploy", paths[0])
    return stack
