"""Trailers of errors: their reason, whether a handler raised them, and whether the request was carried out."""

import json
from collections.abc import Iterable
from typing import Any

import grpc.aio

from flota.rpc.errors import (
    NAMES_KEY,
    REASON_KEY,
    RECORD_KEY,
    FlotaError,
    TurnedAway,
    Undecided,
    names_in,
    reason_of,
    record_of,
)

# Marks an error that a handler raised, as opposed to a connection error.
ANSWERED_KEY = "flota-answered"
ANSWERED = ((ANSWERED_KEY, "1"),)
# Added if the request was not carried out (TurnedAway): the forwarding process may retry with another manager.
TURNED_AWAY_KEY = "flota-turned-away"
# Added if the change may have been made, or may still be (Undecided).
UNDECIDED_KEY = "flota-undecided"
PERHAPS = (*ANSWERED, (UNDECIDED_KEY, "1"))
# Names may be a user's input, and gRPC drops an answer whose trailers and message exceed 8 KiB.
_MAX_NAMES = 1000
_MAX_RECORD = 1200

type Trailers = tuple[tuple[str, str | bytes], ...]


def trailers_of(error: FlotaError) -> Trailers:
    """Return the trailers for an error that a handler raised."""
    if isinstance(error, Undecided):
        return PERHAPS
    if isinstance(error, TurnedAway):
        return (*ANSWERED, (TURNED_AWAY_KEY, "1"))
    return ANSWERED + reason_trailer(error)


def reason_trailer(error: FlotaError | grpc.aio.AioRpcError) -> Trailers:
    """Return the trailers with the error's reason, names and record, as far as it has them."""
    reason, names = reason_of(error), names_in(error)
    trailers: Trailers = ((REASON_KEY, reason.value),) if reason else ()
    if names and len(text := json.dumps(names)) <= _MAX_NAMES:
        trailers += ((NAMES_KEY, text),)
    record = record_of(error)
    # Protobuf refuses the surrogates that a file name may have.
    if str(record).isprintable() and (message := record.record_beside_text()) and message.ByteSize() <= _MAX_RECORD:
        trailers += ((RECORD_KEY, message.SerializeToString()),)
    return trailers


def forwarded_trailers(error: grpc.aio.AioRpcError) -> Trailers:
    """The trailers of the server's error that are passed on to the original caller."""
    known = (ANSWERED_KEY, TURNED_AWAY_KEY, UNDECIDED_KEY)
    flags = tuple((key, "1") for key in known if has_trailer(error.trailing_metadata(), key))
    return flags + reason_trailer(error) if flags else ()


def has_trailer(trailers: Iterable[tuple[str, Any]] | None, wanted: str) -> bool:
    """Whether a call's trailing metadata has this key."""
    return any(key == wanted for key, _ in trailers or ())
