"""The filters of images that the command line and the Docker API server share. Pure."""

from flota.specs.docker_api.filters import FilterValues, Table
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import Image


def name_forms(name: str) -> tuple[str, ...]:
    """Return an image's name with and without its tag and its registry."""
    try:
        known = ImageReference.parse(name)
    except ValueError:
        return (name,)
    return known.familiar, known.familiar_name, str(known), known.name


def _labels(wanted: FilterValues, image: Image) -> bool:
    """Match an image's labels. `label=KEY!=VALUE` is equivalent to `label!=KEY=VALUE`."""
    for text in wanted.get("label"):
        name, equals, value = text.partition("=")
        is_there = name.removesuffix("!") in image.labels
        is_so = is_there and (not equals or image.labels[name.removesuffix("!")] == value)
        if is_so == name.endswith("!"):
            return False
    return True


IMAGE_PROPERTIES: Table[Image] = {
    "dangling": lambda wanted, image: wanted.is_flag("dangling", not image.references),
    "label": _labels,
}
