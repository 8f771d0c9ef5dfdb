"""A failed call's reason comes from its trailer, and from its text only where the text is all that arrives."""

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from flota.rpc.errors import error_from
from flota.specs.messages.error_reasons import Reason


def reason(text, *trailers):
    return error_from(AioRpcError(grpc.StatusCode.FAILED_PRECONDITION, Metadata(), Metadata(*trailers), text)).reason


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("network name 'back' is taken by network x1", None),
        ("the check of its repository failed: a pack is missing", Reason.REPOSITORY_DAMAGED),
        ("the build failed: exit status 1, and no space is left on this node", None),
    ],
)
def test_only_an_error_that_arrives_as_text_alone_is_recognized_by_its_text(text, expected):
    assert reason(text) is expected


def test_a_trailer_outranks_the_text():
    assert reason("the check of its repository failed", ("flota-reason", "name-taken")) is Reason.NAME_TAKEN
    assert reason("the check of its repository failed", ("flota-reason", "of-a-later-release")) is None


@pytest.mark.parametrize(
    ("trailer", "names"),
    [('{"name": "web", "later": [1]}', {"name": "web"}), ("{", {}), ("[1]", {}), ("[" * 5000, {})],
    ids=["another type", "no JSON", "no object", "too deep"],
)
def test_malformed_names_are_left_out(trailer, names):
    call = AioRpcError(grpc.StatusCode.NOT_FOUND, Metadata(), Metadata(("flota-names", trailer)), "text")
    assert error_from(call).names == names
