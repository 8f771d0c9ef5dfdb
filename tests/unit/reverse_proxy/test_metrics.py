"""HAProxy's statistics as metrics of routes."""

from flota.reverse_proxy.metrics import ProxyMetrics

SHOWN = """\
# pxname,svname,bin,bout,wretr,wredis,act,hrsp_1xx,hrsp_2xx,hrsp_3xx,hrsp_4xx,hrsp_5xx,ttime,
door,FRONTEND,9,9,,,,0,9,0,0,0,,
shop-1,t1,9,9,0,0,1,0,9,0,0,0,12,
shop-1,BACKEND,100,2000,1,2,3,0,40,1,0,2,250,
"""


def values(said: str) -> dict[str, float]:
    metrics = ProxyMetrics(lambda: said, lambda: {"shop-1": "shop.example.com"})
    return {
        f"{sample.name}{sample.labels.get('code', '')}": sample.value
        for family in metrics.collect()
        for sample in family.samples
        if sample.labels["route"] == "shop.example.com"
    }


def test_statistics_become_per_route_metrics() -> None:
    found = values(SHOWN)
    assert found["flota_route_requests_total2xx"] == 40
    assert found["flota_route_requests_total5xx"] == 2
    assert found["flota_route_sent_bytes_total"] == 2000
    assert found["flota_route_retries_total"] == 3
    assert found["flota_route_response_seconds"] == 0.25
    assert found["flota_route_tasks"] == 3


def test_empty_statistics_give_no_metrics() -> None:
    assert values("") == {}
