"""No route can break another: HAProxy accepts every valid route, and a route that it still refuses is left out."""

import asyncio
import string
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from flota.reverse_proxy.admin import HAProxyError
from flota.reverse_proxy.configuration import configuration
from flota.reverse_proxy.haproxy import refusal
from flota.reverse_proxy.model import State
from flota.reverse_proxy.rejected_config import Faults
from flota.specs.errors import SpecError
from flota.specs.routing.reverse_proxy import LARGEST_PAGE
from flota.specs.rules.routes import MAX_BODY_BYTES, MAX_ITEMS, check_route
from flota.v1.objects_pb2 import Service
from flota.v1.routes_pb2 import HttpRoute
from tests.certificates import certificate_for
from tests.cluster.reverse_proxy.loopback import APR1, SHA1, SHA256, ReverseProxy, service, state_of
from tests.examples import EXPLORED

# Each example is one run of HAProxy, with many routes.
SOME = settings(
    max_examples=EXPLORED or 15,
    # Shrinking would start HAProxy hundreds of times; its message names the line.
    phases=[Phase.generate],
    suppress_health_check=[
        HealthCheck.function_scoped_fixture, HealthCheck.too_slow, HealthCheck.data_too_large,
        HealthCheck.large_base_example,
    ],
)  # fmt: skip
SYNTAX = "'\"\\#%$ {}[]()|&,;if"


def texts(alphabet: str, longest: int) -> st.SearchStrategy[str]:
    """Return a strategy for short texts and texts of the maximum length."""
    short = st.text(alphabet, min_size=1, max_size=min(12, longest))
    return short | short | short.map(lambda text: (text * longest)[:longest])


VALUE = texts(SYNTAX + "\t+?aZ0", 4096)
NAME = texts("aZ0_-", 64) | st.sampled_from(["if", "unless", "-m", "hdr"])
PATH = texts("a~!$&'()*+,;=:@-", 1023).map("/".__add__) | st.just("/%20%2f%61")
URL = texts(SYNTAX.replace(" ", "").replace("#", "") + "a", 1000).map("http://login/".__add__)
NETWORK = st.sampled_from(
    ["10.0.0.0/255.0.0.0", "10.0.0.0/0.0.0.255", "::/0", "::ffff:1.2.3.4", "fe80::1%a b", "0.0.0.0/0"]
)
USER = st.builds("{}:{}".format, NAME, st.sampled_from([APR1, SHA1, SHA256, "$2y$04$" + "." * 53, "$1$a$" + "." * 22]))
PIECES = [
    *"a.*+?|^$()[]{}-#\\ '\"",
    r"\d",
    r"\.",
    "(a|b)",
    "[^/]",
    "(?i)",
    "{2,60}",
    "{1000}",
    "(?:",
    "[[:alpha:]-]",
    "(?P<n>.)",
]
REGEX = st.lists(st.sampled_from(PIECES), min_size=1, max_size=6).map("".join) | texts(string.printable, 1024)
OPTIONS = {
    "path": PATH, "port": st.integers(0, 65535), "protocol": st.sampled_from([0, 1, 2]), "plain": st.booleans(),
    "sticky_cookie": NAME, "users": st.lists(USER, max_size=3), "access_log": st.booleans(),
    "request_headers": st.dictionaries(NAME, VALUE, max_size=4),
    "response_headers": st.dictionaries(NAME, VALUE, max_size=4),
    "allowed": st.lists(NETWORK, max_size=3) | st.just([f"10.0.{n // 250}.{n % 250}" for n in range(MAX_ITEMS)]),
    "max_body_bytes": st.sampled_from([1, MAX_BODY_BYTES]), "max_requests": st.sampled_from([1, 2**32 - 1]),
    "burst": st.sampled_from([1, 2**32 - 1]), "timeout": st.sampled_from([{"nanos": 10**6}, {"seconds": 86400}]),
    "maintenance": st.booleans(), "compress": st.booleans(), "strip_path": st.booleans(), "rewrite": PATH,
    "redirect": URL, "auth": URL, "sign_in": URL, "auth_headers": st.lists(NAME, max_size=2),
}  # fmt: skip
MATCHER = st.one_of(
    st.builds("{}(`{}`)".format, st.sampled_from(["Path", "PathPrefix", "Method", "Host"]), PATH | VALUE),
    st.builds("{}(`{}`)".format, st.sampled_from(["PathRegexp", "!HostRegexp"]), REGEX),
    st.builds(
        "{}(`{}`, `{}`)".format, st.sampled_from(["Header", "Query", "HeaderRegexp", "QueryRegexp"]), NAME, REGEX
    ),
    st.builds("ClientIP(`{}`)".format, NETWORK),
)
MIDDLEWARE = st.one_of(
    *(
        st.fixed_dictionaries(options)
        for options in (
            {"redirectregex.regex": REGEX, "redirectregex.replacement": VALUE},
            {"replacepathregex.regex": REGEX, "replacepathregex.replacement": VALUE},
            {"stripprefixregex.regex": REGEX},
            {"stripprefix.prefixes": PATH | VALUE},
            {"addprefix.prefix": VALUE},
            {"basicauth.users": USER, "basicauth.realm": VALUE, "basicauth.headerfield": NAME},
            {"headers.contentsecuritypolicy": VALUE, "headers.accesscontrolallowheaders": VALUE},
            {"headers.allowedhosts": NAME, "headers.accesscontrolalloworiginlist": NAME},
            {"ratelimit.average": st.sampled_from(["1", "2147483647"]), "ratelimit.period": st.just("24h")},
            {"forwardauth.address": URL, "forwardauth.authrequestheaders": NAME},
            {"ipallowlist.sourcerange": NETWORK, "ipallowlist.ipstrategy.excludedips": NETWORK},
            {"inflightreq.amount": st.just("2147483647")},
            {"compress": st.just("true")},
        )
    )
)


def accepted(number: int, options: dict) -> Service:
    """Return a service whose route has as many of the options as pass validation."""
    made = service(f"s{number}", f"h{number}.test")
    for name, value in options.items():
        with suppress(SpecError):
            more = HttpRoute(**{name: value})
            more.MergeFrom(made.spec.routes[0])
            check_route(more)
            made.spec.routes[0].CopyFrom(more)
    return made


async def why_refused(state: State, directory: Path) -> str:
    return await refusal(configuration(state, directory / "check", ""), directory / "check")


@SOME
@given(
    st.lists(st.fixed_dictionaries({}, optional=OPTIONS), min_size=5, max_size=5), st.sampled_from([0, LARGEST_PAGE])
)
def test_haproxy_accepts_every_valid_option(haproxy: object, tmp_path: Path, routes: list[dict], page: int) -> None:
    state = state_of([service("login", "@auth"), *(accepted(*one) for one in enumerate(routes))])
    state = replace(state, targets=tuple(replace(one, page=b"x" * page) for one in state.targets))
    assert asyncio.run(why_refused(state, tmp_path)) == ""


@SOME
@given(st.lists(st.tuples(MATCHER, st.sampled_from([1, 32, 40]), MIDDLEWARE), min_size=12, max_size=12))
def test_haproxy_accepts_any_labels(haproxy: object, tmp_path: Path, routers: list[tuple[str, int, dict]]) -> None:
    services = [service("login", "@auth")]
    for number, (matcher, times, middleware) in enumerate(routers):
        labels = {f"traefik.http.middlewares.m.{key}": value for key, value in middleware.items()}
        labels["traefik.http.routers.r.rule"] = " && ".join([f"Host(`h{number}.test`)", *[matcher] * times])
        labels["traefik.http.routers.r.middlewares"] = "m,m"
        services.append(service(f"s{number}", labels=labels))
    assert asyncio.run(why_refused(state_of(services, trusted=["::1"]), tmp_path)) == ""


def test_the_largest_headers_and_pages_arrive_unchanged(front: ReverseProxy, program: int) -> None:
    headers = {f"x-{n}": "a" + ((SYNTAX + "+?%20") * 200)[:4000] + "a" for n in range(4)}
    app = accepted(1, {"request_headers": headers, "response_headers": headers, "port": program})
    state = state_of([app, service("gone", "gone.test,port=1")])
    page = bytes(range(256)) * (LARGEST_PAGE // 256)
    for shown in (b"", page):
        front.serve(replace(state, targets=tuple(replace(one, page=shown) for one in state.targets)))
        answer = front.ask("h1.test", cookie="c" * 14_000)
        assert (
            {name: answer.seen[name] for name in headers} == {name: answer.headers[name] for name in headers} == headers
        )
    assert front.ask("gone.test").body == page


def test_routes_that_haproxy_refuses_are_left_out_and_others_keep_being_updated(
    front: ReverseProxy, program: int, tmp_path: Path
) -> None:
    services = [service(f"s{n}", f"h{n}.test", port=program) for n in range(4)]
    front.serve(state_of(services, tasks=0))
    faulty = service("faulty", "h0.test/admin", port=program)
    # A manager of this release would refuse this cookie name.
    faulty.spec.routes[0].sticky_cookie = "two words"
    good, other = certificate_for("a.test"), certificate_for("a.test")
    wrong_key = good.partition(b"-----BEGIN PRIVATE")[0] + other[other.index(b"-----BEGIN PRIVATE") :]
    state = replace(state_of([*services, faulty]), certificates={"good": good, "bad": wrong_key})
    with pytest.raises(HAProxyError, match="does not start"):
        front.serve(state)
    assert front.ask("h1.test").status == 200, "the running process has the new task"
    faults = Faults()
    assert front.run(faults.search(state, lambda some: why_refused(some, tmp_path)))
    front.serve(faults.without(state))
    assert faults.found.keys() == {"faulty h0.test/admin", "certificate bad"}
    assert "cookie" in faults.found["faulty h0.test/admin"]
    assert [front.ask(url).status for url in ("h0.test", "h0.test/admin", "h3.test")] == [200, 503, 200]
    faults.without(state_of(services))
    assert faults.found == {}
