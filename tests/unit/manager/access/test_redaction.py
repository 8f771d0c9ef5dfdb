"""Confidential fields are removed from objects before clients see them."""

import pytest

from flota.manager.access.redaction import shown_service
from flota.v1.objects_pb2 import Service


@pytest.mark.parametrize("field", ["followed_image", "schedule_status"])
def test_a_service_shows_only_the_name_of_its_owner(field: str) -> None:
    service = Service(**{field: {"owner": {"user": "eve", "serial": "1f"}}})
    assert shown_service(service) == Service(**{field: {"owner": {"user": "eve"}}})
    assert getattr(service, field).owner.serial == "1f"
