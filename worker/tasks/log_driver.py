"""Log settings of a container from its log driver and options. Pure, except that it checks for journald.

flota.specs.logs.log_drivers defines the drivers and their options. A log has up to `max-file` files of `max-size` bytes
each, and `compress` compresses the full ones. A remote driver ships from local files, with the same default limits as
Docker's cache for `docker logs`.
"""

from pathlib import Path

from flota.base.files import path_checks
from flota.specs.logs import log_drivers
from flota.v1.types_pb2 import Driver
from flota.worker.runtime.container import BadContainer, Log

# Default limits: bytes per file, and number of files. They keep a verbose program from filling the node's disk, and
# always retain its last lines.
_DEFAULT = (50 << 20, 2)
# Docker's default limits for the driver `local`, and for the local files of remote drivers.
_LOCAL = (20 << 20, 5)
_JOURNAL = Path("/run/systemd/journal/socket")


def log_of(driver: Driver) -> Log:
    """Raises BadContainer."""
    try:
        log_drivers.check(driver)
    except ValueError as error:
        raise BadContainer(str(error)) from None
    if driver.name == log_drivers.JOURNALD and not path_checks.exists(_JOURNAL):
        raise BadContainer(f"log driver journald: no journald listens on this node ({_JOURNAL})")
    if driver.name == log_drivers.NONE:
        return Log(kept=False)
    options = driver.options
    if driver.name in log_drivers.REMOTE:
        size, files = _LOCAL
        wanted = options.get("max-size", "").strip() or options.get("cache-max-size", "").strip()
        number = options.get("max-file", "").strip() or options.get("cache-max-file", "").strip()
    else:
        size, files = _LOCAL if driver.name == log_drivers.LOCAL else _DEFAULT
        wanted, number = options.get("max-size", "").strip(), options.get("max-file", "").strip()
    several = driver.name == log_drivers.LOCAL or driver.name in log_drivers.REMOTE
    if wanted:
        # As in Docker, keep one file unless `max-file` is given. Our default would multiply the size that the user set.
        size, files = log_drivers.size("max-size", wanted), files if several else 1
    if number and (wanted or several):
        files = log_drivers.count("max-file", number)
    compress = log_drivers.switch("compress", options.get("compress", ""))
    # Without a size limit there is no rotation.
    files = files if size else 1
    return Log(size=size, files=files, compress=compress and files > 1, journal=driver.name == log_drivers.JOURNALD)
