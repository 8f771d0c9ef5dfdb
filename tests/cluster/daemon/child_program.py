"""A fake child process of the daemon. The hostname in its configuration selects its behaviour.

    python child_program.py DIRECTORY

For each configuration, it appends its PID and the hostname to DIRECTORY/lines. The hostnames:

    well            reports ready and keeps running
    refuse          reports "failed there is no room" and exits
    crash           exits before it is ready
    once            like `well`, but a second process refuses
    deaf            reports ready and ignores EOF on stdin
    stubborn        like `deaf`, and also ignores SIGTERM
    chatty          reports ready and prints more than a pipe holds
"""

import json
import os
import signal
import sys
import time
from pathlib import Path


def main(directory: Path) -> int:
    while line := sys.stdin.readline():
        word = json.loads(line).get("hostname", "")
        known = (directory / "lines").read_text() if (directory / "lines").exists() else ""
        with (directory / "lines").open("a") as lines:
            lines.write(f"{os.getpid()} {word}\n")
        if word == "crash":
            os._exit(7)
        if word == "refuse" or (word == "once" and "once" in known and f"{os.getpid()} once" not in known):
            print("failed there is no room", flush=True)
            return 1
        print("ready", flush=True)
        if word == "chatty":
            for number in range(5000):
                print(f"this is word number {number}, and there are many of them", flush=True)
            (directory / "said").touch()
        if word == "stubborn":
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        while word in ("deaf", "stubborn"):
            time.sleep(3600)
    (directory / "ended").touch()
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
