"""Posts standard input over HTTP/3, in datagrams of a given size, and prints the answer: HOST ADDRESS PORT SIZE."""

import asyncio
import ssl
import sys

from aioquic.asyncio import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import DataReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection


class Client(QuicConnectionProtocol):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._http = H3Connection(self._quic)
        self._answer = bytearray()
        self._ended = asyncio.Event()

    async def post(self, host, body):
        stream = self._quic.get_next_available_stream_id()
        headers = {b":method": b"POST", b":scheme": b"https", b":authority": host.encode(), b":path": b"/"}
        self._http.send_headers(stream, list(headers.items()))
        self._http.send_data(stream, body, end_stream=True)
        self.transmit()
        await self._ended.wait()
        return self._answer

    def quic_event_received(self, event):
        for received in self._http.handle_event(event):
            if isinstance(received, DataReceived):
                self._answer += received.data
            if received.stream_ended:
                self._ended.set()


async def main(host, address, port, size):
    configuration = QuicConfiguration(
        alpn_protocols=H3_ALPN, server_name=host, verify_mode=ssl.CERT_NONE, max_datagram_size=int(size)
    )
    # aioquic's own `connect` would begin with small datagrams, and probe for larger ones.
    connection = QuicConnection(configuration=configuration)
    loop = asyncio.get_running_loop()
    _, client = await loop.create_datagram_endpoint(lambda: Client(connection), local_addr=("0.0.0.0", 0))
    async with asyncio.timeout(20):
        client.connect((address, int(port)))
        await client.wait_connected()
        sys.stdout.buffer.write(await client.post(host, sys.stdin.buffer.read()))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
