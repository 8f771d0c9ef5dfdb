"""Posts a message to a json:// URL as the notifications' sender does, without the time that Apprise takes to import."""

import json
import socket
import sys

job = json.load(sys.stdin)
if "body" in job:
    address, _, path = job["url"].removeprefix("json://").partition("/")
    host, port = address.split(":")
    body = json.dumps({"message": job["body"]})
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        connection.sendall(f"POST /{path} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        connection.makefile().read()
print(json.dumps({"error": ""}))
