"""Network namespaces: create, bind-mount, enter and release them.

A namespace lives as long as a process, a socket or a bind mount of its /proc entry (see `created`) refers to it.
Entering a namespace affects only the calling *thread*, so call these functions on the overlay's kernel thread, never on
the event loop's thread.
"""

import os
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_interface
from pathlib import Path

from flota.base.c_library import checked, libc
from flota.base.files import path_checks
from flota.base.files.descriptors import Closing

# The path of the containers' user namespace, if any, relative to the run directory
# (worker/runtime/security/user_namespace.py).
USERS = Path("users/namespace")
_MS_BIND = 4096
_MNT_DETACH = 2
# A route's flag: the destination is an address of this machine.
_RTF_LOCAL = 0x80000000
# These paths refer to the calling thread's namespace.
_NET = Path("/proc/sys/net")
_IPV6 = _NET / "ipv6/conf"
_ROUTES = Path("/proc/thread-self/net/route")
_ADDRESSES_IPV6 = Path("/proc/thread-self/net/if_inet6")
_ROUTES_IPV6 = Path("/proc/thread-self/net/ipv6_route")


def current() -> int:
    """A new file descriptor of the calling thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter(descriptor: int) -> None:
    """Move the calling thread into the namespace behind `descriptor`."""
    os.setns(descriptor, os.CLONE_NEWNET)


@contextmanager
def entered(namespace: Path, home: int) -> Iterator[None]:
    """Enter the bind-mounted `namespace` for the duration of the block, then return to `home`."""
    with Closing(os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
        enter(descriptor)
    try:
        yield
    finally:
        enter(home)


@contextmanager
def unnamed(home: int) -> Iterator[None]:
    """Enter a new namespace for the block, then return to `home`. It is destroyed unless still referenced."""
    os.unshare(os.CLONE_NEWNET)
    try:
        yield
    finally:
        enter(home)


@contextmanager
def created(path: Path, home: int, users: Path | None = None, made: int | None = None) -> Iterator[None]:
    """Create a namespace mounted at `path`, enter it for the block, then return to `home`. Undone if the block fails.

    If the user namespace `users` exists, it owns the new namespace, so its capabilities apply there. `made` is the
    descriptor of an existing, unmounted namespace to use instead of a new one.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o444))
    try:
        if made is not None:
            enter(made)
        elif users is None or not path_checks.exists(users):
            os.unshare(os.CLONE_NEWNET)
        else:
            _enter_new(users)
        try:
            checked(libc.mount(b"/proc/thread-self/ns/net", os.fsencode(path), None, _MS_BIND, None), f"mount {path}")
            yield
        finally:
            enter(home)
    except BaseException:
        forget(path)
        raise


def _enter_new(users: Path) -> None:
    """Enter a new network namespace that the user namespace `users` owns. Raises OSError.

    A child process creates it, because a multi-threaded process cannot enter a user namespace.
    """
    command = ["nsenter", f"--user={users}", "unshare", "--net", "sh", "-c", "echo; read _"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        if not process.stdout.readline():
            raise OSError(f"no network namespace could be made: {process.stderr.read().decode(errors='replace')}")
        with Closing(os.open(f"/proc/{process.pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)) as made:
            enter(made)


def forget(path: Path) -> None:
    """Remove a namespace's bind mount, if it exists. The namespace is destroyed with its last reference."""
    if not path_checks.exists(path):
        return
    while libc.umount2(os.fsencode(path), _MNT_DETACH) == 0:
        pass
    path.unlink(missing_ok=True)


def is_mounted(path: Path) -> bool:
    """Whether `path` is a mounted namespace. After a machine crash, only a plain file remains."""
    return os.path.ismount(path) or _is_namespace(path)


def _is_namespace(path: Path) -> bool:
    try:
        return path.stat().st_dev == os.stat("/proc/self/ns/net").st_dev
    except FileNotFoundError:
        return False


def has_ipv6() -> bool:
    """Whether the kernel supports IPv6."""
    return path_checks.is_dir(_IPV6)


def has_global_ipv6_address(ignored_prefix: str) -> bool:
    """Whether the calling thread's namespace has a global IPv6 address. Skips interfaces named `ignored_prefix`*."""
    # The columns: address, interface index, prefix length, scope, flags, interface.
    lines = _ADDRESSES_IPV6.read_text(errors="replace").splitlines() if path_checks.exists(_ADDRESSES_IPV6) else []
    return any(words[3] == "00" and not words[-1].startswith(ignored_prefix) for words in map(str.split, lines))


def has_default_route() -> bool:
    """Whether the calling thread's namespace has a default route, of either IP version."""
    # The columns are in proc(5). IPv4: interface, destination, …, mask. IPv6: destination, prefix length, …, interface.
    for words in map(str.split, _ROUTES.read_text().splitlines()[1:]):
        if words[1] == words[7] == "00000000":
            return True
    routes = _ROUTES_IPV6.read_text().splitlines() if path_checks.exists(_ROUTES_IPV6) else []
    # Skip the kernel's own reject route, which is on lo.
    return any(set(words[0]) == {"0"} and words[1] == "00" and words[-1] != "lo" for words in map(str.split, routes))


def keep_router_advertisements() -> None:
    """Make the interfaces of the calling thread's namespace accept router advertisements while it forwards IPv6.

    A forwarding kernel ignores advertisements by default, but the machine may get its address and default route from
    them. So accept_ra is raised from 1 to 2. Interfaces that are created later inherit the value of `default`.
    """
    for interface in _IPV6.iterdir() if path_checks.is_dir(_IPV6) else ():
        listens = interface / "accept_ra"
        if interface.name != "all" and listens.read_text().strip() == "1":
            listens.write_text("2")


def interface_sysctls(version: int, name: str) -> dict[str, str]:
    """Return a setting of each interface in the calling thread's namespace, and of `default`."""
    values = {}
    for file in path_checks.matching(_NET, f"ipv{version}/conf/*/{name}"):
        # The interface may have been removed meanwhile.
        with suppress(FileNotFoundError):
            values[file.parent.name] = file.read_text().strip()
    values.pop("all", None)
    return values


def set_interface_sysctl(version: int, interface: str, name: str, value: str) -> None:
    """Change a setting of an interface, whose name may have dots. Ignores a missing interface."""
    with suppress(FileNotFoundError):
        (_NET / f"ipv{version}/conf" / interface / name).write_text(value)


def sysctl(name: str) -> str:
    """The value of the sysctl net.`name` in the calling thread's namespace; "" if there is none."""
    file = _NET / name.replace(".", "/")
    return file.read_text().strip() if path_checks.exists(file) else ""


def wait_for_routes(addresses: Iterable[str]) -> None:
    """Wait until the calling thread's namespace has local routes for these IPv6 addresses (with prefix length).

    The kernel adds an address immediately but creates its route asynchronously. On a busy machine, that delay can lose
    a connection. IPv4 has no such delay. Blocks for at most two seconds.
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
    """Set the sysctl net.`name` in the calling thread's namespace. Ignores a missing sysctl, as without IPv6."""
    try:
        file = os.open(f"{_NET}/{name.replace('.', '/')}", os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        os.write(file, value.encode())
    finally:
        os.close(file)
