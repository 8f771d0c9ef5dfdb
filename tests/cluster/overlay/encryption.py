"""Encrypted networks for overlay tests."""

from flota.v1.objects_pb2 import Network
from flota.v1.types_pb2 import Driver
from tests.cluster.overlay.machines import network


def crypted(number: int) -> Network:
    return network(number, f"secret{number}", driver=Driver(name="overlay", options={"encrypted": ""}))
