"""The servers and clients of flows.py, for the machine's own Python. They write their records beside this file.

serve PORT [PEER]   answers with its hostname. With PEER, it sends keepalives to the same port there.
ask FLOW…           runs one client for each KIND:HOST:PORT.
"""

import os
import socket
import sys
import threading
import time
from contextlib import suppress

_FOLDER = os.path.dirname(__file__)
_INTERVAL = 0.2


def _start(function, *arguments):
    threading.Thread(target=function, args=arguments).start()


def _record(*words):
    with open(f"{_FOLDER}/flows", "a") as file:
        file.write(f"{time.clock_gettime(time.CLOCK_BOOTTIME)} {' '.join(words)}\n")


def serve(port, peer=None):
    name, listener = socket.gethostname(), socket.create_server(("", int(port)))
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("", int(port)))

    def answer_datagrams():
        while True:
            with suppress(OSError):
                udp.sendto(name.encode(), udp.recvfrom(99)[1])

    def answer_stream(connection):
        with connection, suppress(OSError):
            while request := connection.recv(99):
                while request == b"*":
                    connection.sendall(f"{name} ".encode())
                    time.sleep(_INTERVAL)
                connection.sendall(name.encode())

    def accept():
        while True:
            _start(answer_stream, listener.accept()[0])

    _start(answer_datagrams)
    _start(accept)
    while True:
        _record("server", "alive", name)
        if peer:
            with suppress(OSError):
                udp.sendto(b"", (peer, int(port)))
        time.sleep(_INTERVAL)


def _pooled(host, port):
    """Like a connection pool, it waits for an answer for ever, and reconnects only after an error."""
    with socket.create_connection((host, port), 3) as connection:
        connection.settimeout(None)
        while connection.send(b"?") and (answer := connection.recv(99)):
            yield answer.decode()


def _subscribed(host, port):
    """Like a subscriber, it sends one request and then only reads."""
    with socket.create_connection((host, port), 3) as connection:
        connection.settimeout(None)
        connection.send(b"*")
        while answers := connection.recv(1 << 16):
            yield answers.split()[-1].decode()


def _datagrams(host, port, *, waits=False):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("", port if waits else port + 100))
        if waits:
            udp.recv(99)
        udp.setblocking(False)
        while True:
            answer = b""
            with suppress(OSError):
                udp.sendto(b"?", (host, port))
                while True:
                    answer = udp.recv(99) or answer
            yield answer.decode()


def _replies(host, port):
    return _datagrams(host, port, waits=True)


def _lookups(host, port):
    while True:
        yield socket.gethostbyname(host)


def _follow(flow):
    kind, host, port = flow.split(":")
    client = {"tcp": _pooled, "wait": _subscribed, "udp": _datagrams, "reply": _replies, "lookup": _lookups}[kind]
    while True:
        try:
            for answer in client(host, int(port)):
                if answer:
                    _record(flow, "answer", answer)
                time.sleep(_INTERVAL)
            _record(flow, "error", "closed")
        except OSError as error:
            _record(flow, "error", str(error))
        time.sleep(_INTERVAL)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(*sys.argv[2:])
    for flow in sys.argv[2:]:
        _start(_follow, flow)
    threading.Event().wait()
