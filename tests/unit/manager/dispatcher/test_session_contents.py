"""When nodes keep the lists of implicit volumes outside them."""

from unittest.mock import MagicMock

import pytest

from flota.manager.dispatcher.session_contents import SessionContents
from flota.specs.features import LEVEL, OLDEST_LEVEL
from flota.v1.objects_pb2 import Cluster, Node


def node(version):
    return Node(id="w1", description={"engine": {"version": version}})


@pytest.mark.parametrize("level", [OLDEST_LEVEL, LEVEL])
@pytest.mark.parametrize("is_removed", [False, True])
def test_lists_stay_inside_until_the_upgrade_is_final_and_no_node_is_older(level, is_removed):
    contents = SessionContents(MagicMock(cluster=Cluster(feature_level=level), nodes=[node("0.12.0")]), list, bytes)
    sent = contents.message("session", Node())
    assert not sent.has_lists_outside
    assert not contents.note_release(node("0.12.0"), is_removed=False)
    assert contents.note_release(node("0.12.0" if is_removed else "0.13.0"), is_removed=is_removed)
    assert (
        contents.is_outdated(sent, Node()) == contents.message("session", Node()).has_lists_outside == (level == LEVEL)
    )
