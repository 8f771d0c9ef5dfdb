"""A real webhook on a node of a lab, for notifiers."""

import json
import subprocess
import sys
import threading
from contextlib import contextmanager

from flota.lab import machine

_RECEIVER = """
import http.server, os, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_known = self.path.split("/")[1] == "t0ken"
        if is_known:
            os.write(1, body + b"\\n")
        self.send_response(200 if is_known else 403)
        self.end_headers()
    def log_message(self, *_):
        pass
server = http.server.ThreadingHTTPServer(("", 0), Handler)
print(server.server_port, flush=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.stdin.read()
"""


@contextmanager
def receiver(node):
    """Run a webhook on the node. Yield its URL and the list of received messages. Paths below the URL work too."""
    argv = machine.entering(node.pid, [sys.executable, "-c", _RECEIVER])
    messages = []
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        port = int(process.stdout.readline())
        reader = threading.Thread(target=lambda: [messages.append(json.loads(line)) for line in process.stdout])
        reader.start()
        try:
            yield f"json://{node.address}:{port}/t0ken", messages
        finally:
            process.stdin.close()
            reader.join()
