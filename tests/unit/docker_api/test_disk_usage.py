"""Disk usage totals of the Docker API."""

from flota.docker_api.translation.disk_usage import usage


def test_usage_is_summed_for_each_requested_type() -> None:
    images = [{"Size": 70, "SharedSize": -1, "Containers": 0}, {"Size": 50, "SharedSize": -1, "Containers": 2}]
    containers = [{"SizeRw": 5, "State": "running"}, {"SizeRw": 7, "State": "exited"}]
    volumes = [{"UsageData": {"Size": 9, "RefCount": 1}}, {"UsageData": {"Size": 4, "RefCount": 0}}]
    lists = {"LayersSize": 100, "Images": images, "Containers": containers, "Volumes": volumes}
    shown = usage(lists, verbose=False)
    assert shown == {
        "ImageUsage": {"ActiveCount": 1, "TotalCount": 2, "TotalSize": 100, "Reclaimable": 70},
        "ContainerUsage": {"ActiveCount": 1, "TotalCount": 2, "TotalSize": 12, "Reclaimable": 7},
        "VolumeUsage": {"ActiveCount": 1, "TotalCount": 2, "TotalSize": 13, "Reclaimable": 4},
    }
    assert usage({"BuildCache": []}, verbose=True)["BuildCacheUsage"]["Items"] == []
