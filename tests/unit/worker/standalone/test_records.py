"""The order of the writes of standalone containers' records."""

from flota.v1.containers_pb2 import PlainContainer
from flota.worker.standalone.records import Records


async def test_the_last_change_of_a_record_wins(tmp_path):
    records = Records(tmp_path, PlainContainer)
    for restarts in range(20):
        records.save_soon("kept", PlainContainer(image_id="kept", restarts=restarts))
        records.save_soon("deleted", PlainContainer(image_id="deleted", restarts=restarts))
    await records.delete("deleted")
    assert list(records.all()) == [PlainContainer(image_id="kept", restarts=19)]


async def test_a_failed_write_keeps_the_previous_record_and_does_not_block_others(tmp_path):
    records = Records(tmp_path, PlainContainer)
    await records.save("a", PlainContainer(image_id="previous"))
    (tmp_path / "a.new").mkdir()
    records.save_soon("a", PlainContainer(image_id="unwritten"))
    records.save_soon("b", PlainContainer(image_id="other"))
    await records.flush()
    assert [record.image_id for record in records.all()] == ["previous", "other"]
