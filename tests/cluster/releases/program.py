"""A web server that responds with its version. It can be slow or fail every nth request, and `/burn` uses CPU."""

import itertools
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VERSION, FAILS_EVERY = os.environ.get("VERSION", "1"), int(os.environ.get("FAILS_EVERY", "0"))
DELAY = float(os.environ.get("DELAY", "0"))
numbers = itertools.count(1)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(0 if self.path == "/up" else DELAY)
        until = time.thread_time() + (0.01 if self.path == "/burn" else 0)
        while time.thread_time() < until:
            pass
        self.send_response(500 if FAILS_EVERY and self.path != "/up" and next(numbers) % FAILS_EVERY == 0 else 200)
        self.send_header("Content-Length", str(len(VERSION)))
        self.end_headers()
        self.wfile.write(VERSION.encode())

    def log_message(self, *arguments):
        pass


ThreadingHTTPServer(("", 80), Handler).serve_forever()
