"""The audit log as sentences."""

import re

import pytest

from flota.client.text.audit_sentences import change_sentence, sentence
from flota.rpc.auth.rights import NEEDED, NEEDED_HERE, RECORDED
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.settings.swarm import SWARM_SETTINGS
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
        ("SubscribeLogs", "blog", "denied", "ann tried to read the logs of blog."),
        ("SubscribeLogs", "", "denied", "ann tried to read the logs."),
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
    ("field", "old", "new", "text"),
    [
        ("replicated.replicas", "2", "3", "Changed the replicas from 2 to 3."),
        ("users[olga].quota.nano_cpus", "", "1500000000", "Set the CPU quota of user olga to 1.5."),
        ("task.resources.limits.memory_bytes", "67108864", "", "Removed the memory limit, which was 64MiB."),
        ("task.container.env[DB_URL]", "(hidden)", "(hidden)", "Changed variable DB_URL."),
        ("task.container.env (order)", "", "", "Changed the order of the variables."),
        ("annotations.labels[a.b_c]", "", "x", "Set label a.b_c to x."),
        (
            "task.container.mounts[0].read_only",
            "false",
            "true",
            "Changed the read-only flag of mount 1 from false to true.",
        ),
        ("users[a@b.c].expires_at", "", "60", "Set the expiry of user a@b.c to 1970-01-01 00:01 UTC."),
    ],
)
def test_a_change_is_rendered_as_a_sentence(field: str, old: str, new: str, text: str) -> None:
    assert change_sentence(AuditChange(field=field, old=old, new=new)) == text


def test_no_setting_is_shown_by_its_field_name() -> None:
    sentences = [change_sentence(AuditChange(field=one.field)) for one in (*SERVICE_SETTINGS, *SWARM_SETTINGS)]
    assert [text for text in sentences if not re.fullmatch(r"Changed the [^._]+\.", text)] == []


@pytest.mark.parametrize("error", ["", "denied"])
def test_every_call_that_a_user_can_try_has_a_phrase(error: str) -> None:
    calls = [path.rpartition("/")[2] for path in (*RECORDED, *NEEDED, *NEEDED_HERE)]
    assert [call for call in calls if call in sentence(AuditRecord(who="root", call=call, error=error))] == []
