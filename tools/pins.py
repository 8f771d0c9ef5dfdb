"""`make pins`: writes the newest builds of Python and its libraries to python.toml. Needs py-rattler."""

import asyncio
import os

from rattler import BuildString, GenericVirtualPackage, PackageName, Version, solve

from flota.admin.packaging import interpreter

BUILDS = ("python", "openssl", "libexpat", "libmpdec")
HEADER = "# The builds from which interpreter.py assembles Python, with their SHA-256. `make pins` renews them.\n"


async def section(architecture: str) -> str:
    """Return the table of the newest builds that fit each other, and the oldest supported C library."""
    oldest = Version(".".join(map(str, interpreter.OLDEST_GLIBC)))
    glibc = GenericVirtualPackage(PackageName("__glibc"), oldest, BuildString("0"))
    # The build string excludes the free-threaded Python, for which grpcio has no wheel.
    python = f"python {interpreter.VERSION}.* *_cp{interpreter.VERSION.replace('.', '')}"
    platforms = [interpreter.PLATFORMS[architecture], "noarch"]
    records = await solve([interpreter.channel()], [python], platforms=platforms, virtual_packages=[glibc])
    found = {record.name.normalized: record for record in records}
    lines = (f'"{found[name].file_name.removesuffix(".conda")}" = "{found[name].sha256.hex()}"\n' for name in BUILDS)
    return f"\n[{architecture}]\n{''.join(lines)}"


def main() -> None:
    interpreter.PINS.write_text(HEADER + "".join(asyncio.run(section(name)) for name in interpreter.PLATFORMS))
    # Just after a request, a thread of rattler may abort an interpreter that shuts down.
    os._exit(0)


if __name__ == "__main__":
    main()
