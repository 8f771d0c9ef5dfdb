"""Converts the sizes among a log driver's options to the form in which they are stored. Pure."""

from collections.abc import MutableMapping
from contextlib import suppress

from flota.specs.errors import BadValue
from flota.specs.logs import log_drivers
from flota.specs.syntax.units import parse_size


def normalize_sizes(options: MutableMapping[str, str]) -> None:
    """Rewrite a size such as 1.5G or 512MiB as a whole number with k, m or g, which nodes of every release read.

    An invalid size is left for the validation of the spec.
    """
    for option in set(options).intersection(log_drivers.SIZE_OPTIONS):
        try:
            log_drivers.size(option, options[option])
        except ValueError:
            with suppress(BadValue):
                size = parse_size(options[option])
                power = max(power for power in range(4) if size % 1024**power == 0)
                options[option] = f"{size // 1024**power}{'bkmg'[power]}"
