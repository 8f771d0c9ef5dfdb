"""BuildKit clients: a build over upgraded connections, with a fake client and a fake worker."""

import asyncio
import io
import json
import stat
import tarfile
from base64 import b64decode, urlsafe_b64decode
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from aiohttp import ClientSession, UnixConnector, web

from flota.docker_api.backend import Backend
from flota.docker_api.buildkit.client import patterns_of
from flota.docker_api.buildkit.messages_pb2 import (
    CacheOptions,
    Credentials,
    CredentialsRequest,
    Data,
    File,
    FrontendRequest,
    FrontendResponse,
    Name,
    Packet,
    ReturnRequest,
    SolveRequest,
    SolveResponse,
    StatusRequest,
    StatusResponse,
    TypeAndAttributes,
)
from flota.docker_api.buildkit.progress import Progress, Steps
from flota.docker_api.buildkit.requests import wanted
from flota.docker_api.endpoints import build as building
from flota.docker_api.endpoints import buildkit
from flota.docker_api.server import application
from flota.rpc.errors import FailedPrecondition, Unsupported
from flota.v1.local_pb2 import BuildImageMessage, BuildImageRequest, BuildQuestion, Image

SESSION = "a1b2"
DOCKERFILE = b"FROM reg:5000/base\nRUN --mount=type=secret,id=token --mount=type=secret,id=none true\n"
LARGE = bytes(range(256)) * 40_000


class Worker:
    """A fake worker that records its input and builds nothing."""

    def __init__(self) -> None:
        self.options = BuildImageRequest.Options()
        self.data = b""
        self.fails = False
        self.paths = ["."]

    async def _messages(self, requests: AsyncIterator[BuildImageRequest]) -> AsyncIterator[BuildImageMessage]:
        self.options = (await anext(requests)).options
        assert self.options.files_on_request
        yield BuildImageMessage(question=BuildQuestion(kind=BuildQuestion.KIND_FILES, paths=self.paths))
        async for request in requests:
            self.data += request.data
            if request.HasField("answer"):
                break
        secret, credentials = BuildQuestion.KIND_SECRET, BuildQuestion.KIND_CREDENTIALS
        for kind, name in ((secret, "token"), (secret, "none"), (credentials, "reg:5000")):
            yield BuildImageMessage(question=BuildQuestion(kind=kind, name=name))
            answer = (await anext(requests)).answer
            if answer.HasField("value") and kind == secret:
                self.options.secrets[name] = answer.value
            elif answer.HasField("value"):
                self.options.registry_auths[name] = answer.value.decode()
        yield BuildImageMessage(output=b"STEP 1/2: FROM reg:5000/base\nSTEP 2/2: RUN true\nhello\n")
        if self.fails:
            raise FailedPrecondition("the build failed: exit status 7")
        yield BuildImageMessage(output=b"COMMIT\n")
        yield BuildImageMessage(image=Image(id="sha256:abc"))

    def BuildImage(self, requests: AsyncIterator[BuildImageRequest]) -> Any:
        class Call:
            def __init__(self, messages: AsyncIterator[BuildImageMessage]) -> None:
                self._messages = messages

            def __aiter__(self) -> AsyncIterator[BuildImageMessage]:
                return self._messages

            def cancel(self) -> None:
                pass

        return Call(self._messages(requests))


class Client:
    """Shares directories, a secret and credentials, as buildx does."""

    def __init__(self, directories: dict[str, list[tuple[File, bytes]]]) -> None:
        self._directories = directories
        self.excluded: list[str] = []

    def handler(self) -> Callable[[grpc.HandlerCallDetails], Any]:
        def answer(details: grpc.HandlerCallDetails) -> Any:
            return {
                "/moby.filesync.v1.FileSync/DiffCopy": grpc.stream_stream_rpc_method_handler(
                    self._copy, Packet.FromString, Packet.SerializeToString
                ),
                "/moby.buildkit.secrets.v1.Secrets/GetSecret": grpc.unary_unary_rpc_method_handler(
                    self._secret, Name.FromString, Data.SerializeToString
                ),
                "/moby.filesync.v1.Auth/Credentials": grpc.unary_unary_rpc_method_handler(
                    self._credentials, CredentialsRequest.FromString, Credentials.SerializeToString
                ),
            }.get(details.method)

        return answer

    async def _copy(self, requests: AsyncIterator[Packet], context: Any) -> AsyncIterator[Packet]:
        asked: dict[str, list[str]] = {}
        for key, value in context.invocation_metadata():
            asked.setdefault(key, []).append(value)
        files = self._directories[asked["dir-name"][0]]
        if "followpaths" in asked:
            files = [one for one in files if one[0].path in asked["followpaths"]]
        else:
            self.excluded = asked.get("exclude-patterns", [])
        for file, _ in files:
            yield Packet(type=Packet.TYPE_STAT, file=file)
        yield Packet(type=Packet.TYPE_STAT)
        async for packet in requests:
            if packet.type == Packet.TYPE_END:
                yield Packet(type=Packet.TYPE_END)
                return
            content = files[packet.id][1]
            for place in range(0, len(content), 32_768):
                yield Packet(type=Packet.TYPE_DATA, id=packet.id, data=content[place : place + 32_768])
            yield Packet(type=Packet.TYPE_DATA, id=packet.id)

    async def _secret(self, request: Name, context: Any) -> Data:
        if request.name != "token":
            await context.abort(grpc.StatusCode.NOT_FOUND, "no such secret")
        return Data(data=b"12345")

    async def _credentials(self, request: CredentialsRequest, context: Any) -> Credentials:
        return Credentials(name="ann", secret=f"of {request.host}")


class _Handlers(grpc.GenericRpcHandler):
    def __init__(self, answer: Callable[[grpc.HandlerCallDetails], Any]) -> None:
        self._answer = answer

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        return self._answer(handler_call_details)


@asynccontextmanager
async def joined(one: Any, other: Any) -> AsyncIterator[None]:
    """Relay data in both directions between two connections."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()

    copying = [asyncio.create_task(copy(one[0], other[1])), asyncio.create_task(copy(other[0], one[1]))]
    try:
        yield
    finally:
        for task in copying:
            task.cancel()
        await asyncio.gather(*copying, return_exceptions=True)
        one[1].close()
        other[1].close()


async def upgraded(gateway: Path, path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_unix_connection(gateway)
    head = f"POST {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n"
    writer.write(f"{head}X-Docker-Expose-Session-Uuid: {SESSION}\r\n\r\n".encode())
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
    return reader, writer


@pytest.fixture
def worker() -> Worker:
    return Worker()


@pytest.fixture
async def gateway(tmp_path: Path, worker: Worker) -> AsyncIterator[Path]:
    backend = Backend("unix:///nowhere")
    backend.agent = worker  # type: ignore[assignment]
    routes = [*buildkit.ROUTES, *building.ROUTES]
    runner = web.AppRunner(application(backend, routes, lambda change: None), handler_cancellation=True)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "docker.sock")).start()
    yield tmp_path / "docker.sock"
    await runner.cleanup()
    await backend.close()


@asynccontextmanager
async def connected(gateway: Path, client: Client) -> AsyncIterator[grpc.aio.Channel]:
    """Open the client's session and yield a channel for its requests."""
    async with AsyncExitStack() as stack:
        server = grpc.aio.server(handlers=[_Handlers(client.handler())])
        server.add_insecure_port(f"unix:{gateway.parent}/client.sock")
        await server.start()
        stack.push_async_callback(server.stop, None)
        own = await asyncio.open_unix_connection(gateway.parent / "client.sock")
        # The API server responds as soon as it has connected, so the client is not needed yet.
        await stack.enter_async_context(joined(await upgraded(gateway, "/v1.50/session"), own))
        met: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        between = await asyncio.start_unix_server(
            lambda reader, writer: met.set_result((reader, writer)), gateway.parent / "between.sock"
        )
        stack.callback(between.close)
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(f"unix:{gateway.parent}/between.sock"))
        channel.get_state(try_to_connect=True)
        await stack.enter_async_context(joined(await upgraded(gateway, "/grpc"), await met))
        yield channel


def call(channel: grpc.aio.Channel, method: str, request: Any, answer: Any) -> Any:
    kind = channel.unary_stream if method.endswith("/Status") else channel.unary_unary
    ask: Any = kind(
        f"/moby.buildkit.v1.{method}",
        request_serializer=type(request).SerializeToString,
        response_deserializer=answer.FromString,
    )
    return ask(request, metadata=(("buildkit-controlapi-buildid", "ref"),))


async def build(channel: grpc.aio.Channel, **attributes: str) -> tuple[SolveResponse, list[StatusResponse]]:
    """Run a build as buildx does, through BuildKit's gateway service."""
    solving = call(
        channel,
        "Control/Solve",
        SolveRequest(
            ref="ref", session=SESSION, exporters=[TypeAndAttributes(type="moby", attributes={"name": "x:1,y"})]
        ),
        SolveResponse,
    )
    status = call(channel, "Control/Status", StatusRequest(ref="ref"), StatusResponse)
    request = FrontendRequest(frontend="dockerfile.v0", attributes={"filename": "Dockerfile", **attributes})
    asked = await call(channel, "frontend.LLBBridge/Solve", request, FrontendResponse)
    await call(channel, "frontend.LLBBridge/Return", ReturnRequest(result=asked.result), Data)
    messages = [message async for message in status]
    return await solving, messages


def files(*several: tuple[str, int, bytes]) -> list[tuple[File, bytes]]:
    return [(File(path=path, mode=mode, size=len(data), modified=10**18), data) for path, mode, data in several]


def entries(data: bytes) -> Iterator[tuple[str, int, bytes | str]]:
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        for entry in tar:
            content = tar.extractfile(entry) if entry.isreg() else None
            yield entry.name, entry.mode, content.read() if content else entry.linkname


async def test_a_build_transfers_context_secrets_and_credentials_and_reports_progress(
    gateway: Path, worker: Worker
) -> None:
    context = files(
        (".dockerignore", 0o644, b"\xef\xbb\xbf# why\n/secret \n! /kept\n"),
        ("d", 1 << 31 | 0o755, b""),
        ("d/tool", 1 << 23 | 0o755, b"#!"),
        ("empty", 0o600, b""),
        ("large", 0o644, LARGE),
        ("socket", 1 << 24, b""),
    )
    context.append((File(path="to-tool", mode=1 << 27 | 0o777, target="d/tool"), b""))
    context.append((File(path="tool-again", mode=0o755, size=2, target="d/tool"), b""))
    client = Client({"context": context, "dockerfile": files(("Dockerfile", 0o644, DOCKERFILE))})
    async with connected(gateway, client) as channel:
        answer, messages = await build(
            channel, **{"build-arg:A": "1", "add-hosts": "h=::1,i=1.2.3.4", "cache-from": "x"}
        )
    assert answer.exporter_response["containerimage.config.digest"] == "sha256:abc"
    assert answer.exporter_response["image.name"] == "docker.io/library/x:1,docker.io/library/y:latest"
    assert client.excluded == ["secret", "!kept"]
    assert worker.options.dockerfile_text == DOCKERFILE
    assert dict(worker.options.secrets) == {"token": b"12345"}
    assert (list(worker.options.references), list(worker.options.hosts)) == (["x:1", "y"], ["h:::1", "i:1.2.3.4"])
    (auth,) = worker.options.registry_auths.items()
    assert (auth[0], json.loads(urlsafe_b64decode(auth[1]))) == (
        "reg:5000",
        {"username": "ann", "password": "of reg:5000"},
    )
    assert list(entries(worker.data)) == [
        (".dockerignore", 0o644, context[0][1]),
        ("d", 0o755, ""),
        ("d/tool", stat.S_ISUID | 0o755, b"#!"),
        ("empty", 0o600, b""),
        ("large", 0o644, LARGE),
        ("to-tool", 0o777, "d/tool"),
        ("tool-again", 0o755, "d/tool"),
    ]
    steps = {vertex.digest: vertex for message in messages for vertex in message.vertexes}
    assert [vertex.name for vertex in steps.values()] == [
        "[internal] load build definition from Dockerfile",
        "[internal] load build context",
        "[1/2] FROM reg:5000/base",
        "[2/2] RUN true",
        "exporting to image",
    ]
    assert all(vertex.HasField("completed") for vertex in steps.values())
    assert [(steps[log.vertex].name, log.data) for message in messages for log in message.logs] == [
        (
            "[internal] load build context",
            b"--cache-from is not used: this node has a build cache of its own\n",
        ),
        ("[2/2] RUN true", b"hello\n"),
    ]


async def test_only_the_requested_paths_are_transferred(gateway: Path, worker: Worker) -> None:
    worker.paths = ["page"]
    context = files(("data", 0o644, b"unused"), ("page", 0o644, b"hello"))
    client = Client({"context": context, "dockerfile": files(("Dockerfile", 0o644, b"FROM scratch"))})
    async with connected(gateway, client) as channel:
        await build(channel)
    assert list(entries(worker.data)) == [("page", 0o644, b"hello")]


async def test_a_build_that_fails_says_why(gateway: Path, worker: Worker) -> None:
    worker.fails = True
    client = Client({"context": [], "dockerfile": files(("Dockerfile", 0o644, b"FROM scratch"))})
    async with connected(gateway, client) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            await build(channel)
        # With any status other than UNKNOWN, clients print the status before the message.
        assert failure.value.code() == grpc.StatusCode.UNKNOWN
        assert failure.value.details() == "the build failed: exit status 7"


async def test_docker_20_gets_the_progress_in_the_http_response(gateway: Path, worker: Worker) -> None:
    client = Client({"context": [], "dockerfile": files(("Dockerfile", 0o644, b"FROM scratch"))})
    query = {"version": "2", "remote": "client-session", "session": SESSION, "buildid": "b", "t": "x", "target": "t"}

    async def lines(**more: str) -> list[dict[str, Any]]:
        answer = await http.post("http://docker/v1.41/build", params=query | more)
        assert answer.status == 200
        return [json.loads(line) for line in (await answer.text()).splitlines()]

    async with connected(gateway, client), ClientSession(connector=UnixConnector(str(gateway))) as http:
        *steps, last = await lines()
        assert last == {"id": "moby.image.id", "aux": {"ID": "sha256:abc"}}
        assert {line["id"] for line in steps} == {"moby.buildkit.trace"}
        told = [StatusResponse.FromString(b64decode(line["aux"])) for line in steps]
        assert "exporting to image" in [vertex.name for message in told for vertex in message.vertexes]
        assert (worker.options.target, worker.options.dockerfile_text) == ("t", b"FROM scratch")
        assert (await lines(q="1"))[-1] == {"stream": "sha256:abc\n"}
        worker.fails = True
        assert (await lines())[-1]["error"] == "the build failed: exit status 7"


async def test_a_missing_dockerfile_fails_the_build(gateway: Path) -> None:
    async with connected(gateway, Client({"context": [], "dockerfile": []})) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="open Dockerfile: no such file"):
            await build(channel)


def request(**attributes: str) -> FrontendRequest:
    return FrontendRequest(frontend="dockerfile.v0", attributes=attributes)


MOBY = SolveRequest(session="s", exporter="moby")


def test_frontend_attributes_become_build_options() -> None:
    # The attributes that buildx 0.34 sends for `docker build .` in a Git repository.
    usual = {
        "filename": "Dockerfile", "image-resolve-mode": "local", "vcs:revision": "1", "vcs:localdir:context": ".",
        "cache-imports": "[]", "local-sessionid:context": "shared",
    }  # fmt: skip
    plain = wanted(MOBY, request(**usual))
    assert (plain.options.no_cache, plain.options.pull, plain.notes, plain.upload) == (False, False, (), "")
    assert (plain.context_session, plain.dockerfile_session, plain.session) == ("shared", "s", "s")
    given = {"no-cache": "", "image-resolve-mode": "pull", "label:a": "b=c", "target": "t", "ulimit": "nofile=1:2,x=3"}
    full = wanted(MOBY, request(**given, context="http://buildkit-session/xyz"))
    assert (full.options.no_cache, full.options.pull, full.options.target, full.upload) == (True, True, "t", "xyz")
    assert (dict(full.options.labels), list(full.options.ulimits)) == ({"a": "b=c"}, ["nofile=1:2", "x=3"])


def test_additional_contexts_and_run_settings_become_build_options() -> None:
    given = {"context:a": "local:dir", "context:b": "docker-image://b:1", "no-cache": "one,two", "shm-size": "10"}
    found = wanted(MOBY, request(**given, **{"force-network-mode": "none", "add-hosts": "node=192.0.0.8"}))
    assert (dict(found.options.contexts), found.shared) == ({"a": "", "b": "docker-image://b:1"}, {"a": ("s", "dir")})
    assert (found.options.no_cache, found.options.no_cache_stages) == (False, ["one", "two"])
    assert (found.options.network, found.options.shm_size_bytes) == ("none", 10)
    assert found.options.hosts == ["node:host-gateway"]


def test_external_caches_are_ignored_with_a_note() -> None:
    solve = SolveRequest(exporter="moby", cache=CacheOptions(exports=[TypeAndAttributes(type="inline")]))
    notes = wanted(solve, request(**{"cache-from": "a"})).notes
    assert [note.split(" ")[0] for note in notes] == ["no", "--cache-from"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("platform", "linux/amd64,linux/arm64"), ("force-network-mode", "front"),
        ("memory", "10"), ("attest:sbom", "true"), ("context", "https://a/b.git"),
        ("never-heard-of", "1"),
    ],
)  # fmt: skip
def test_unsupported_attributes_are_refused_by_name(name: str, value: str) -> None:
    with pytest.raises(Unsupported, match=f"invalid {name} "):
        wanted(MOBY, request(**{name: value}))


@pytest.mark.parametrize(
    ("solve", "frontend"),
    [
        (SolveRequest(exporter="local"), request()),
        (SolveRequest(exporter="moby", exporter_attributes={"compression": "zstd"}), request()),
        (SolveRequest(exporters=[TypeAndAttributes(type="moby")] * 2), request()),
        (SolveRequest(exporter="moby", cache=CacheOptions(exports=[TypeAndAttributes(type="s3")])), request()),
        (SolveRequest(exporter="moby", source_policy=b"1"), request()),
        (MOBY, FrontendRequest(frontend="gateway.v0")),
        (MOBY, FrontendRequest(frontend="dockerfile.v0", inputs={"context": b"1"})),
    ],
)
def test_unsupported_exporters_frontends_and_policies_are_refused(
    solve: SolveRequest, frontend: FrontendRequest
) -> None:
    with pytest.raises(Unsupported):
        wanted(solve, frontend)


def test_patterns_are_relative_to_the_context() -> None:
    assert patterns_of(b"a/../b/\r\n\n/c\n #d\n!e\n**/*.log\n.\n") == ["b", "c", "#d", "!e", "**/*.log", "."]


RECORDED = b"""[1/3] STEP 1/2: FROM busybox AS made
[1/3] STEP 2/2: RUN printf 50; printf '\\r100\\n'
50\r100
[3/3] STEP 1/2: FROM busybox
[3/3] STEP 2/2: COPY --from=more /greeting /greeting
[2/3] STEP 1/2: FROM 7b1e0b59532a AS more
--> 7b1e0b59532a
[2/3] STEP 2/2: RUN echo STEP by step; sha256sum </dev/null
--> Using cache d6e8f37a22c84eb2a95b2ddb7e90ebd99e0e7791a35c30325a2ec9d56d3e21b0
[3/3] COMMIT
"""


@pytest.mark.parametrize("size", [1, 7, 10_000])
def test_builder_output_is_parsed_into_steps(size: int) -> None:
    steps = Steps("ref")
    answer = StatusResponse()
    for place in range(0, len(RECORDED), size):
        answer.MergeFrom(steps.output(RECORDED[place : place + size]))
    answer.MergeFrom(steps.end())
    found = {vertex.digest: vertex for vertex in answer.vertexes}
    assert [(vertex.name, vertex.cached) for vertex in found.values()] == [
        ("[made 1/2] FROM busybox AS made", False),
        ("[made 2/2] RUN printf 50; printf '\\r100\\n'", False),
        ("[stage-2 1/2] FROM busybox", False),
        ("[stage-2 2/2] COPY --from=more /greeting /greeting", False),
        ("[more 1/2] FROM 7b1e0b59532a AS more", False),
        ("[more 2/2] RUN echo STEP by step; sha256sum </dev/null", True),
        ("exporting to image", False),
    ]
    assert b"".join(log.data for log in answer.logs) == b"50\r100\n"


async def test_a_build_does_not_wait_for_a_client_that_does_not_ask_for_progress() -> None:
    progress = Progress()
    for _ in range(1000):
        await asyncio.wait_for(progress.tell(StatusResponse()), 10)
    await progress.tell(None)
    assert len([message async for message in progress.messages()]) < 1000
