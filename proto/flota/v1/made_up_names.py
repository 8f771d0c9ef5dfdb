"""The released name of `flota.v1.generated_names`."""

from flota.v1.generated_names import *  # noqa: F403
