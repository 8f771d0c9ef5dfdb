"""The audit log as sentences."""

import pytest

from flota.client.text.audit_sentences import change_sentence, sentence
from flota.rpc.handler_runner import RECORDED
from flota.v1.audit_pb2 import AuditChange, AuditRecord


@pytest.mark.parametrize(
    ("call", "subject", "error", "text"),
    [
        ("UpdateService", "shop_web", "", "ann updated service shop_web."),
        ("RemoveBackupTarget", "nas", "denied", "ann tried to remove backup target nas."),
        ("RollbackStack", "this or that", "", "ann rolled back stack this or that."),
        ("DecideRelease", "shop", "", "ann promoted or aborted the release of stack shop."),
        ("SuspendStack", "shop", "", "ann suspended or resumed stack shop."),
        ("PruneImages", "", "", "ann pruned images."),
        ("PolishNode", "w1", "", "ann called PolishNode on w1."),
    ],
)
def test_a_record_is_rendered_as_a_sentence(call: str, subject: str, error: str, text: str) -> None:
    assert sentence(AuditRecord(who="user ann", call=call, subject=subject, error=error)) == text


@pytest.mark.parametrize(
    ("fields", "ending"), [({"by_webhook": True}, "webhook"), ({"suppliers": ["ben"]}, "input of user ben")]
)
def test_a_sentence_names_a_webhook_or_the_suppliers(fields: dict, ending: str) -> None:
    record = AuditRecord(who="user ann", call="UpdateService", subject="web", **fields)
    assert sentence(record) == f"ann updated service web, via {ending}."


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [("2", "3", "Changed a from 2 to 3."), ("", "3", "Set a to 3."), ("2", "", "Removed a, which was 2."),
     ("(hidden)", "(hidden)", "Changed a.")],
)  # fmt: skip
def test_a_change_is_rendered_as_a_sentence(old: str, new: str, text: str) -> None:
    assert change_sentence(AuditChange(field="a", old=old, new=new)) == text


def test_every_recorded_call_has_a_phrase() -> None:
    sentences = (sentence(AuditRecord(who="root", call=path.rpartition("/")[2])) for path in RECORDED)
    assert [text for text in sentences if text.startswith("root called")] == []
