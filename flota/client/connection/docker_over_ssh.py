"""Reaches another machine's Docker as Docker's own client does: through `ssh HOST docker system dial-stdio`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

from flota.base.processes import programs
from flota.client.connection import private_socket
from flota.client.connection.ssh import ssh_command


@dataclass
class DockerRelay:
    """A local socket that leads to the other machine's Docker."""

    path: str
    # The last line that ssh or Docker has printed as an error.
    last_error: str = ""


@asynccontextmanager
async def docker_relay(machine: str) -> AsyncIterator[DockerRelay]:
    """Serve a private socket that starts one `ssh` to [USER@]HOST[:PORT] per connection. Raises InvalidInput."""
    command = [*ssh_command(machine), "docker system dial-stdio"]
    connections: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.add(asyncio.create_task(_relay(relay, command, reader, writer)))

    with ExitStack() as owner:
        listener, path = private_socket.listen(owner)
        relay = DockerRelay(path)
        server = await asyncio.start_unix_server(accept, sock=listener)
        try:
            yield relay
        finally:
            server.close()
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections, return_exceptions=True)


async def _relay(
    relay: DockerRelay, command: list[str], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    async def send(ssh: programs.Child) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                await ssh.write(data)
        ssh.close_input()

    errors = bytearray()
    # ssh stays in this session, so that it can ask for a password on the terminal.
    options = {"stdin": programs.PIPE, "stderr": programs.PIPE, "own_group": False, "budget": None}
    try:
        async with programs.spawn(command, timeout=None, **options) as ssh, asyncio.TaskGroup() as group:
            sending = group.create_task(send(ssh))
            group.create_task(ssh.stderr.keep_tail(errors))
            while data := await ssh.stdout.read():
                writer.write(data)
            sending.cancel()
        relay.last_error = errors.decode(errors="replace").strip().rpartition("\n")[2]
    except OSError as error:
        relay.last_error = f"cannot run ssh: {error.strerror}"
    finally:
        writer.close()
