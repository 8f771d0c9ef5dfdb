"""The storm's volume checks can fail."""

from tests.storm.record import Run
from tests.storm.volumes import VolumeRecord, rows_lost, two_writers


def test_only_rows_between_a_copy_and_its_promotion_may_be_missing():
    rows = {"kept": 5.0, "before the copy": 9.0, "after the copy": 11.0, "after the promotion": 31.0}
    record = VolumeRecord(acknowledged=rows, stored={"kept"}, promotions=[(10.0, 30.0)])
    assert [moment for moment, _ in rows_lost(record)] == [9.0, 31.0]


def test_two_writers_are_reported_even_during_an_outage():
    times = [("w1", 0, 100), ("w2", 99, 200), ("w1", 200, 300)]
    runs = {str(start): Run(str(start), "db", "1", node, "v0", start, ended=end) for node, start, end in times}
    assert [moment for moment, _ in two_writers(VolumeRecord(runs=runs))] == [99]
