"""Network namespaces: create, bind-mount, enter and release them.

A namespace lives as long as something refers to it: a bind mount of its /proc entry (what `keep` makes), a process,
a socket. Entering changes the calling *thread* only, so call everything here on the overlay's kernel thread, never on
the event loop's.
"""

import ctypes
import os
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from ipaddress import ip_interface
from pathlib import Path

# Below RUN: the user namespace of this node's containers, if they have one (worker/runtime/user_namespace.py).
USERS = Path("users/namespace")
_CLONE_NEWNET = 0x40000000
_MS_BIND = 4096
_MNT_DETACH = 2
# A route's flag: the destination is an address of this machine.
_RTF_LOCAL = 0x80000000
# Of the namespace that the thread is in.
_NET = Path("/proc/sys/net")
_IPV6 = _NET / "ipv6/conf"
_ROUTES = Path("/proc/thread-self/net/route")
_ADDRESSES_IPV6 = Path("/proc/thread-self/net/if_inet6")
_ROUTES_IPV6 = Path("/proc/thread-self/net/ipv6_route")

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, what: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def current() -> int:
    """A new file descriptor of the calling thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter(descriptor: int) -> None:
    """Move the calling thread into the namespace behind `descriptor`."""
    _check(_libc.setns(descriptor, _CLONE_NEWNET), "setns")


@contextmanager
def entered(namespace: Path, home: int) -> Iterator[None]:
    """Enter `namespace` (a kept one) for the body, then return to `home`."""
    descriptor = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    try:
        enter(descriptor)
    finally:
        os.close(descriptor)
    try:
        yield
    finally:
        enter(home)


@contextmanager
def unnamed(home: int) -> Iterator[None]:
    """Create a namespace, enter it for the body, then return to `home`. It ends unless the body keeps it."""
    _check(_libc.unshare(_CLONE_NEWNET), "unshare")
    try:
        yield
    finally:
        enter(home)


@contextmanager
def created(path: Path, home: int, users: Path | None = None, made: int | None = None) -> Iterator[None]:
    """Create a namespace kept at `path`, enter it for the body, then return to `home`. Undone if the body fails.

    It belongs to the user namespace `users`, if there is one: capabilities held there apply to this namespace. `made`
    is a descriptor of one that is there already, and has no path yet.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o444))
    try:
        if made is not None:
            enter(made)
        elif users is None or not users.exists():
            _check(_libc.unshare(_CLONE_NEWNET), "unshare")
        else:
            _enter_new(users)
        try:
            _check(_libc.mount(b"/proc/thread-self/ns/net", os.fsencode(path), None, _MS_BIND, None), f"mount {path}")
            yield
        finally:
            enter(home)
    except BaseException:
        forget(path)
        raise


def _enter_new(users: Path) -> None:
    """A child process creates it: a process with threads cannot enter a user namespace. Raises OSError."""
    command = ["nsenter", f"--user={users}", "unshare", "--net", "sh", "-c", "echo; read _"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        if not process.stdout.readline():
            raise OSError(f"no network namespace could be made: {process.stderr.read().decode(errors='replace')}")
        made = os.open(f"/proc/{process.pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        try:
            enter(made)
        finally:
            os.close(made)


def forget(path: Path) -> None:
    """Remove the bind mount; the namespace ends with its last user. No error if it is not there."""
    if not path.exists():
        return
    while _libc.umount2(os.fsencode(path), _MNT_DETACH) == 0:
        pass
    path.unlink(missing_ok=True)


def is_mounted(path: Path) -> bool:
    """Whether `path` really is a namespace (a plain file stays behind when its machine crashed)."""
    return os.path.ismount(path) or _is_namespace(path)


def _is_namespace(path: Path) -> bool:
    try:
        return path.stat().st_dev == os.stat("/proc/self/ns/net").st_dev
    except FileNotFoundError:
        return False


def has_ipv6() -> bool:
    """Whether the kernel speaks IPv6 at all."""
    return _IPV6.is_dir()


def has_global_ipv6_address(ignored_prefix: str) -> bool:
    """Whether clients can reach the calling thread's namespace by IPv6, apart from interfaces with this prefix."""
    # The columns: address, interface index, prefix length, scope, flags, interface.
    lines = _ADDRESSES_IPV6.read_text(errors="replace").splitlines() if _ADDRESSES_IPV6.exists() else []
    return any(words[3] == "00" and not words[-1].startswith(ignored_prefix) for words in map(str.split, lines))


def has_default_route() -> bool:
    """Whether the calling thread's namespace has a default route, of either IP version."""
    # proc(5) has the columns: interface, destination, …, mask; and destination, its length, …, interface.
    for words in map(str.split, _ROUTES.read_text().splitlines()[1:]):
        if words[1] == words[7] == "00000000":
            return True
    routes = _ROUTES_IPV6.read_text().splitlines() if _ROUTES_IPV6.exists() else []
    # (The kernel's own, which refuses, is on lo.)
    return any(set(words[0]) == {"0"} and words[1] == "00" and words[-1] != "lo" for words in map(str.split, routes))


def keep_router_advertisements() -> None:
    """Have interfaces of the calling thread's namespace accept router advertisements even when it forwards IPv6.

    A forwarding kernel ignores them by default, and the machine may have its address and default route from them:
    accept_ra 1 becomes 2. Later interfaces take the value of `default`.
    """
    for interface in _IPV6.iterdir() if _IPV6.is_dir() else ():
        listens = interface / "accept_ra"
        if interface.name != "all" and listens.read_text().strip() == "1":
            listens.write_text("2")


def sysctl(name: str) -> str:
    """The value of the sysctl net.`name` in the calling thread's namespace; "" if there is none."""
    file = _NET / name.replace(".", "/")
    return file.read_text().strip() if file.exists() else ""


def wait_for_routes(addresses: Iterable[str]) -> None:
    """Wait until packets to these IPv6 addresses (with prefix length) reach programs of the thread's namespace.

    The kernel puts an address on its interface at once, but makes the route to it later, from a queue: on a busy
    machine so late that a connection is lost. (IPv4 has no such gap.) Blocks, for two seconds at most.
    """
    missing = {ip_interface(address).ip.packed.hex() for address in addresses if ":" in address}
    end = time.monotonic() + 2
    while missing and time.monotonic() < end:
        for line in _ROUTES_IPV6.read_text().splitlines():
            destination, *_, flags, _ = line.split()
            if int(flags, 16) & _RTF_LOCAL:
                missing.discard(destination)
        if missing:
            time.sleep(0.002)


def set_sysctl(name: str, value: str) -> None:
    """Write net.`name` of the namespace the calling thread is in. Absent ones (no IPv6, say) are left out."""
    try:
        file = os.open(f"{_NET}/{name.replace('.', '/')}", os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        os.write(file, value.encode())
    finally:
        os.close(file)
