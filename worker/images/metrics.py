"""The image store's Prometheus metrics."""

from prometheus_client import Counter, Gauge, Histogram

from flota.base.metrics.counters import start_at_zero

IMAGES = Gauge("flota_worker_images", "Images on this node.")
BYTES = Gauge("flota_worker_image_bytes", "Bytes of all image layers on this node; shared layers count once.")
UNPACKED = Counter("flota_worker_layers_unpacked", "Layers unpacked.")
COLLECTED = Counter("flota_worker_images_collected", "Unused images removed by garbage collection.")
PULLS = Counter(
    "flota_worker_image_pulls",
    "Image pulls by result: done, failed, given up (cancelled).",
    ["result"],
)
start_at_zero(PULLS, ("done", "failed", "given up"))
PULL = Histogram(
    "flota_worker_image_pull_seconds",
    "Duration of successful image pulls.",
    buckets=(0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600),
)
GIVEN = Counter("flota_worker_image_bytes_given", "Bytes of layers sent to other nodes.")
