"""The server and the client of test_connectivity.py.

`serve PORT…` answers over TCP and UDP of both IP versions. `probe` reads a JSON list of [address, port, protocol,
is_expected], tries all at the same time, and prints those that answered.
"""

import asyncio
import json
import socket
import sys

# Seconds for one attempt, and attempts for a connection that is expected to work.
TIMEOUT, ATTEMPTS = 1.5, 10


async def serve(ports: list[int]) -> None:
    def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello\n")
        writer.close()

    def echo(udp: socket.socket) -> None:
        # Reply from the address that received the datagram.
        data, asked, _, client = udp.recvmsg(99, 99)
        udp.sendmsg([data], asked, 0, client)

    for port in ports:
        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        udp.bind(("::", port))
        asyncio.get_running_loop().add_reader(udp, echo, udp)
        tcp = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        await asyncio.start_server(greet, sock=tcp)
    await asyncio.Event().wait()


async def answers(address: str, port: int, protocol: str, is_expected: bool) -> bool:
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    for _ in range(ATTEMPTS if is_expected else 1):
        with socket.socket(family, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            try:
                async with asyncio.timeout(TIMEOUT):
                    await loop.sock_connect(client, (address, port))
                    if protocol == "udp":
                        await loop.sock_sendall(client, b"hello")
                    return bool(await loop.sock_recv(client, 99))
            except OSError:
                await asyncio.sleep(0.5)
    return False


async def probe() -> None:
    targets = json.load(sys.stdin)
    results = await asyncio.gather(*(answers(*target) for target in targets))
    print(json.dumps([target[:3] for target, answered in zip(targets, results, strict=True) if answered]))


if __name__ == "__main__":
    asyncio.run(serve(list(map(int, sys.argv[2:]))) if sys.argv[1] == "serve" else probe())
