"""Deletes folders that may be nested deeper than shutil.rmtree can recurse, such as those of a Git commit."""

from pathlib import Path

from flota.base.processes import programs

# _TIMEOUT is in seconds. Only the last _MAX_ERRORS bytes of rm's errors are kept: it prints a line per undeleted file.
_TIMEOUT, _MAX_ERRORS = 300.0, 500


async def delete(folder: Path) -> None:
    """Delete a folder with its content, if it exists. Raises OSError."""
    errors = bytearray()
    try:
        async with programs.spawn(["rm", "-rf", "--", str(folder)], timeout=_TIMEOUT, stderr=programs.PIPE) as child:
            await child.stderr.keep_tail(errors, _MAX_ERRORS)
            status = await child.wait()
    except TimeoutError:
        raise TimeoutError(f"rm did not finish within {_TIMEOUT:g} s") from None
    if status:
        raise OSError(errors.decode(errors="replace").strip().rpartition("\n")[2] or f"rm ended with status {status}")
