"""The first worker and manager are forked from the daemon. Each test therefore runs in a separate process."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.cluster.waiting import wait_until

BEGIN = """
import asyncio, os, signal, sys
from flota.node.prefork import Prefork
from flota.node.process import ChildFailed, ChildProcess, program

forks = Prefork()
forks.fork([program("flota.worker"), program("flota.manager"), ["/bin/some", "other"]])
first = {name: each.pid for name, each in forks._waiting.items()}
assert set(first) == {"flota.worker", "flota.manager"}, "no import may start a thread"

async def start(name):
    return await ChildProcess.start(name, program(f"flota.{name}"), launch=forks.launch)

"""


def run(script: str) -> str:
    done = subprocess.run([sys.executable, "-P", "-c", BEGIN + script], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def is_there(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_only_the_first_process_is_forked_and_later_ones_are_executed() -> None:
    script = """
async def main():
    manager = await start("manager")
    assert manager.pid == first["flota.manager"]
    try:
        await manager.configure(b"nonsense")
    except ChildFailed as error:
        print(error)
    print(await manager.ended(), await manager.wait())
    assert not manager.alive
    await manager.end()
    second = await start("manager")
    assert second.pid not in first.values()
    assert b"MALLOC_" not in open(f"/proc/{second.pid}/environ", "rb").read(), "its helpers would inherit that"
    os.kill(second.pid, signal.SIGKILL)
    print(await second.ended())
    await second.end()
    worker = await start("worker")
    assert worker.pid == first["flota.worker"]
    os.kill(worker.pid, signal.SIGKILL)
    print(await worker.ended())
    await worker.end()

asyncio.run(main())
forks.close()
"""
    first, how, *killed = run(script).splitlines()
    assert first.startswith("this is no configuration of a manager:")
    assert how == f"{first} 1"
    assert killed == ["killed by SIGKILL"] * 2


def test_a_forked_child_has_its_own_command_line_and_none_of_the_daemons_descriptors() -> None:
    script = """
from pathlib import Path

async def main():
    child = await start("manager")
    words = lambda: Path(f"/proc/{child.pid}/cmdline").read_text().rstrip("\\0").split("\\0")[-2:]
    descriptors = lambda: sorted(os.listdir(f"/proc/{child.pid}/fd"))
    async with asyncio.timeout(60):
        # It gets its name maybe a moment after we have it, and then opens its modules' files.
        while "flota.manager" not in words() or len(seen := descriptors()) > 3:
            await asyncio.sleep(0.01)
    print(words())
    print(seen, os.readlink(f"/proc/{child.pid}/cwd"))
    assert os.getsid(child.pid) == child.pid
    await child.end()

held = os.open("/dev/null", os.O_RDONLY)
asyncio.run(main())
forks.close()
"""
    assert run(script).splitlines() == ["['-m', 'flota.manager']", "['0', '1', '2'] /"]


def test_unused_forks_exit_with_the_daemon() -> None:
    pids = run("forks.close()\nprint(*first.values())\n").split()
    assert len(pids) == 2
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


def test_forks_exit_when_their_daemon_is_killed() -> None:
    script = """
async def main():
    manager = await start("manager")
    print(*first.values(), flush=True)
    await asyncio.sleep(3600)

asyncio.run(main())
"""
    daemon = subprocess.Popen([sys.executable, "-P", "-c", BEGIN + script], stdout=subprocess.PIPE, text=True)
    assert daemon.stdout is not None
    pids = [int(word) for word in daemon.stdout.readline().split()]
    assert len(pids) == 2
    assert all(map(is_there, pids))
    os.kill(daemon.pid, signal.SIGKILL)
    daemon.wait()
    daemon.stdout.close()
    wait_until(lambda: not any(map(is_there, pids)), "both are gone")


def test_a_process_with_threads_is_not_forked() -> None:
    script = """
import threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
other = Prefork()
other.fork([program("flota.manager")])

async def main():
    manager = await ChildProcess.start("manager", program("flota.manager"), launch=other.launch)
    print(len(other._waiting), manager.alive)
    await manager.end()

asyncio.run(main())
forks.close()
"""
    assert run(script) == "0 True\n"


def test_forked_processes_generate_different_keys() -> None:
    script = """
from cryptography.hazmat.primitives.asymmetric import ec
from flota.rpc.auth.tokens import key_pem

keys = set()
for _ in range(3):
    reading, writing = os.pipe()
    if not os.fork():
        os.write(writing, key_pem(ec.generate_private_key(ec.SECP256R1())))
        os._exit(0)
    os.close(writing)
    keys.add(os.read(reading, 4096))
    os.wait()
print(len(keys))
forks.close()
"""
    assert run(script) == "3\n"
