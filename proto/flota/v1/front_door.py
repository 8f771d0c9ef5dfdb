"""The released name of `flota.v1.reverse_proxy`."""

from flota.v1.reverse_proxy import *  # noqa: F403
