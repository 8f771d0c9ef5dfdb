"""Only a routed host whose first challenge is in progress gets the temporary certificate."""

from pathlib import Path

from flota.reverse_proxy.configuration import CERTIFICATES, configuration
from flota.reverse_proxy.model import State, Target
from flota.v1.routes_pb2 import HttpRoute
from tests.certificates import certificate_for


def test_the_temporary_certificate_hides_no_other_and_admits_no_unknown_host():
    targets = tuple(Target("web", HttpRoute(host=host), {}, "s1") for host in ("new.org", "renewed.org", "idle.org"))
    challenged = frozenset({"new.org", "renewed.org", "unknown.org"})
    state = State(targets, {"own": certificate_for("renewed.org")}, challenged_hosts=challenged)
    listed = configuration(state, Path("/door"), "").files[CERTIFICATES]
    assert listed.splitlines() == [b"/door/own.pem", b"/door/temporary.pem new.org"]
