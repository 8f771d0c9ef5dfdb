"""The kernel's handling of individual netlink messages, in a private network namespace. Needs root."""

import sys
from collections.abc import Iterator
from uuid import uuid4

import pytest

from tests.cluster.overlay.machines import run

SEND = """
from flota.overlay.kernel.links import mark_rule, mark_rule_removal
from flota.overlay.kernel.netlink import RouteSocket
with RouteSocket() as routes:
    routes.send([{}(0x105, version) for version in (4, 6)])
"""


@pytest.fixture
def namespace() -> Iterator[str]:
    name = f"links-{uuid4().hex[:8]}"
    run("ip", "netns", "add", name)
    try:
        yield name
    finally:
        run("ip", "netns", "delete", name)


def test_adding_a_mark_rule_is_idempotent(namespace: str) -> None:
    def send(what: str) -> None:
        run("ip", "netns", "exec", namespace, sys.executable, "-c", SEND.format(what))

    def rules(version: str) -> int:
        return run("ip", version, "-n", namespace, "rule", "show", "fwmark", "0x105").count("lookup")

    send("mark_rule")
    send("mark_rule")
    assert [rules("-4"), rules("-6")] == [1, 1]
    send("mark_rule_removal")
    assert [rules("-4"), rules("-6")] == [0, 0]


MANY = """
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.links import address_on
from flota.overlay.kernel.netlink import RouteSocket
with RouteSocket() as routes:
    try:
        routes.send(address_on(99 if n in {} else 1, "10.1.%d.%d/32" % divmod(n, 256), f"<{{n}}>") for n in range(1000))
    except KernelRefused as error:
        print(error)
    print(len(routes.addresses(1)))
"""


@pytest.mark.parametrize("refused", [[0], [500], [999], [3, 998]])
def test_all_requests_of_a_batch_are_tried_and_the_first_error_is_raised(namespace: str, refused: list[int]) -> None:
    error, count = run("ip", "netns", "exec", namespace, sys.executable, "-c", MANY.format(refused)).splitlines()
    assert f"<{refused[0]}>" in error
    assert int(count) == 1000 - len(refused)
