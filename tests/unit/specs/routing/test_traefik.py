"""Traefik labels from real-world stacks, translated into routes and resolved against the cluster."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.specs.access.ownership import SHARED, STACK
from flota.specs.errors import SpecError
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.definitions import read_file
from flota.specs.routing.matching import Request, route_for
from flota.specs.routing.resolving import label_warnings, resolve, route_warnings
from flota.specs.routing.reverse_proxy import LATCH, MIDDLEWARES, PURPOSE, place_of
from flota.specs.rules.routes import check_routes
from flota.specs.syntax.routes import parse_route
from flota.specs.syntax.traefik import follow_labels, read_labels, routes_of_labels
from flota.v1.objects_pb2 import Cluster, Config, Service
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

R, S, M = "traefik.http.routers.", "traefik.http.services.", "traefik.http.middlewares."
BCRYPT = "joe:$2y$05$" + "a" * 53
RULE = f"{R}r.rule=Host(`a.b`)"


def labelled(*lines: str, name: str = "app") -> Service:
    made = Service(id=name)
    made.spec.annotations.name = name
    made.spec.annotations.labels.update(dict(line.split("=", 1) for line in lines))
    made.spec.routes.extend(routes_of_labels(made.spec).routes)
    check_routes(made.spec)
    return made


def resolved(app: Service, *others: Service, file: str = "", cluster: Cluster | None = None) -> list[HttpRoute]:
    config = Config(id="file")
    config.spec.annotations.labels[PURPOSE], config.spec.data = MIDDLEWARES, file.encode()
    return resolve(app, Catalog.of([cluster or Cluster()], [app, *others], [config]))


def steps(route: HttpRoute) -> list[str | None]:
    assert route.resolution.closed == ""
    return [step.WhichOneof("kind") for step in route.resolution.steps]


@pytest.mark.parametrize(
    ("rule", "places"),
    [
        ("Host(`a.b`) || Host(`C.b.`)", ["a.b", "c.b"]),
        ("Host(`a.b`, `c.b`) && PathPrefix(`/api/`)", ["a.b/api", "c.b/api"]),
        ("(Host(`a.b`)||Host(`c.b`))&&(PathPrefix(`/x`)||Path(`/y`))", ["a.b/x", "a.b/y", "c.b/x", "c.b/y"]),
        ('PathPrefix("/only")', ["/only"]),
    ],
)
def test_each_rule_alternative_becomes_a_route(rule: str, places: list[str]) -> None:
    routes = labelled(f"{R}r.rule={rule}").spec.routes
    assert [place_of(route) for route in routes] == places
    assert all(route.allowed == [LATCH] for route in routes)


def test_traefik_2_patterns_match_hosts_and_paths() -> None:
    routes = resolved(labelled(f"{R}r.rule=HostRegexp(`{{sub:[a-z]{{2}}}}.b`) && Path(`/u/{{id}}`)"))
    for host, path, matches in (("ab.b", "/u/7", True), ("abc.b", "/u/7", False), ("ab.b", "/u/7/x", False)):
        assert (route_for(Request(True, host, path), routes) is not None) == matches


def test_the_port_scheme_and_cookie_of_the_service() -> None:
    lines = ("server.port=50051", "server.scheme=h2c", "sticky.cookie.name=sid")
    [route] = labelled(RULE, *(f"{S}r.loadbalancer.{line}" for line in lines)).spec.routes
    assert (route.port, route.protocol, route.sticky_cookie) == (50051, HttpRoute.PROTOCOL_H2C, "sid")
    assert labelled(RULE, "traefik.enable=False").spec.routes == []


@pytest.mark.parametrize(
    ("lines", "why"),
    [
        ([f"{R}r.rule=Host(`a.b`) && Moon(`full`)"], "the matcher Moon is not supported"),
        ([f"{R}r.rule=Host(`a.b`"], "it breaks off"),
        ([f"{R}r.rule=Host(`a.b`) && PathRegexp(`(?=a)`)"], "such a group"),
        ([f"{R}r.middleware=typo"], "routers.r.middleware is not known"),
        (["traefik.http.router.r.middlewares=g"], "router.r.middlewares is not known"),
        ([f"{S}r.loadbalancer.port=81"], "loadbalancer.port is not known"),
        ([f"{R}r.middlewares=g", f"{M}g.headers.sslredirect=yes"], "sslredirect needs true or false"),
        ([f"{R}r.middlewares=g", f"{M}g.compress=false"], "compress is switched off"),
        ([f"{R}r.entrypoints=vpn"], "entry point vpn"),
        ([f"{R}r.tls.options=devices@file"], "tls.options=devices@file.*no config"),
        ([f"{R}r.service=api@internal"], "a part of Traefik itself"),
        ([f"{R}r.middlewares=guard@file"], "guard@file.*no config"),
        ([f"{R}r.middlewares=g"], "no service has this middleware"),
        ([f"{R}r.middlewares=g", f"{M}g.digestauth.users=joe:x:y"], "'digestauth': this type"),
        ([f"{R}r.middlewares=g", f"{M}g.plugin.bouncer.enabled=true"], "'plugin': this type"),
        ([f"{R}r.middlewares=g", f"{M}g.basicauth.users=joe:clear"], "invalid user 'joe'"),
        ([f"{R}r.middlewares=g", f"{M}g.basicauth.usersfile=/run/secrets/staff"], "'staff': usersFile needs a secret"),
        ([f"{R}r.middlewares=g", f"{M}g.forwardauth.address=http://login"], "'login': no such service"),
        ([f"{R}r.middlewares=g", f"{M}g.ipallowlist.sourcerange=::1", f"{M}g.ipallowlist.ipstrategy.depth=1"], "proxy"),
        ([f"{R}r.middlewares=g", f"{M}g.chain.middlewares=g"], "chains may be 8 deep"),
    ],
)
def test_an_unsupported_router_is_closed_and_does_not_fall_through_to_another_route(lines: list[str], why: str) -> None:
    app = labelled(RULE, *lines, f"{R}r.priority=99", f"{R}site.rule=Host(`a.b`)")
    routes = resolved(app)
    for secure in (False, True):
        chosen = route_for(Request(secure, "a.b", "/"), routes)
        assert chosen is not None
        assert chosen.router.name == "r" or (not secure and steps(chosen) == ["to_https"])
    assert re.search(rf"a\.b \(router r\) is closed \(403\): .*{why}", route_warnings(app, routes, Catalog())[0])


def test_an_unsupported_rule_does_not_block_the_hosts_of_other_services() -> None:
    app = labelled(f"{R}r.rule=Moon(`full`)", f"{R}site.rule=Host(`a.b`)")
    assert {route.host for route in app.spec.routes} == {"a.b"}


def test_ignored_labels_and_middlewares_cause_warnings() -> None:
    app = labelled(
        RULE, f"{R}r.middlewares=again", f"{M}again.retry.attempts=3", f"{R}r.entrypoints=websecure,vpn",
        "traefik.tcp.routers.db.rule=HostSNI(`*`)", "traefik.frontend.rule=Host:a.b",
    )  # fmt: skip
    assert routes_of_labels(app.spec).warnings == [
        "router db gives no route for TCP without a TLS server name: publish the port instead",
        "label traefik.frontend.rule has no meaning here",
    ]
    assert route_warnings(app, resolved(app), Catalog()) == [
        "router r does not answer on its entry point vpn",
        "middleware again: retry has no meaning here",
    ]


def test_an_unguarded_http_router_does_not_bypass_the_guard_of_the_https_router() -> None:
    bare, guarded = resolved(
        labelled(
            f"{R}a.rule=Host(`a.b`)", f"{R}a.entrypoints=web", f"{R}b.rule=Host(`a.b`)", f"{R}b.tls=true",
            f"{R}b.middlewares=staff", f"{M}staff.basicauth.users={BCRYPT}",
        )
    )  # fmt: skip
    assert (steps(bare), steps(guarded)) == (["to_https"], ["password"])


def test_middlewares_of_other_services_are_used_unless_ambiguous_or_another_teams() -> None:
    app = labelled(RULE, f"{R}r.middlewares=staff@swarm", f"{STACK}=shop")
    definition = f"{M}staff.basicauth.users={BCRYPT}"
    shared = labelled(definition, f"{STACK}=edge", name="edge")
    assert steps(resolved(app, shared)[0]) == ["password"]
    other = labelled(f"{M}staff.compress=true", f"{STACK}=blog", name="blog")
    assert "blog, edge define this middleware differently" in resolved(app, shared, other)[0].resolution.closed
    cluster = Cluster()
    cluster.users["blogger"].stacks.append("blog")
    assert steps(resolved(app, shared, other, cluster=cluster)[0]) == ["password"]
    assert "another team's" in resolved(app, other, cluster=cluster)[0].resolution.closed
    other.spec.annotations.labels[SHARED] = "shop"
    assert steps(resolved(app, other, cluster=cluster)[0]) == ["compress"]


YAML = """
entryPoints:
  public: {address: ":443"}
http:
  middlewares:
    all: {chain: {middlewares: [near, zip]}}
    near: {ipAllowList: {sourceRange: [10.0.0.0/8]}}
    zip: {compress: {}}
tls:
  options:
    modern: {minVersion: VersionTLS13}
    devices: {clientAuth: {caFiles: [ca.pem], clientAuthType: RequireAndVerifyClientCert}}
"""


def test_a_file_has_middlewares_tls_options_and_entry_points() -> None:
    lines = RULE, f"{R}r.middlewares=all@file", f"{R}r.entrypoints=public"
    [route] = resolved(labelled(*lines, f"{R}r.tls.options=modern@file"), file=YAML)
    assert (steps(route), route.resolution.http) == (["modern_tls", "allow", "compress"], False)
    [route] = resolved(labelled(*lines, f"{R}r.tls.options=devices@file"), file=YAML)
    assert "client certificates" in route.resolution.closed
    toml = "[http.middlewares.all.rateLimit]\naverage = 6\nperiod = '1m'\n"
    assert resolved(labelled(*lines[:2]), file=toml)[0].resolution.steps[0].rate.per_second == 0.1


def test_a_router_without_entry_points_uses_the_files_entry_points() -> None:
    def route(entry_points: str) -> HttpRoute:
        return resolved(labelled(RULE), file=YAML.replace('public: {address: ":443"}', entry_points))[0]

    assert steps(route('public: {address: ":443", http: {middlewares: [near@file]}}')) == ["allow"]
    assert steps(route("web: {http: {redirections: {entryPoint: {to: websecure}}}}")) == ["to_https"]
    assert "client certificates" in route("websecure: {http: {tls: {options: devices@file}}}").resolution.closed
    assert "entry point vpn" in route('vpn: {address: ":8443", asDefault: true}').resolution.closed


def in_stack(stack: str, key: str, *lines: str) -> Service:
    made = labelled(f"{STACK}={stack}", *lines, name=f"{stack}_{key}")
    made.spec.task.networks.add(aliases=[key])
    return made


def test_a_service_name_in_a_middleware_resolves_in_the_defining_stack() -> None:
    app = in_stack("shop", "server", RULE, f"{R}r.middlewares=sso")
    login = in_stack("sso", "server", f"{M}sso.forwardauth.address=http://server:9000/auth")
    other = in_stack("blog", "server", f"{R}blog.rule=Host(`blog.b`)")
    assert "no such service" in resolved(app, login, other)[0].resolution.closed
    login.spec.routes.append(parse_route("@auth"))
    assert resolved(app, login, other)[0].resolution.steps[0].auth.service_id == "sso_server"


def test_a_login_service_may_use_its_own_forward_auth_middleware() -> None:
    file = "[http.middlewares.sso.forwardAuth]\naddress = 'http://oauth:4181'"
    login = in_stack("edge", "oauth", RULE, f"{R}r.middlewares=sso@file")
    assert resolved(login, file=file)[0].resolution.steps[0].auth.service_id == "edge_oauth"


def test_a_forward_auth_url_is_routed_like_a_request() -> None:
    app = labelled(RULE, f"{R}r.middlewares=sso", f"{M}sso.forwardauth.address=https://a.b/oauth2/auth")
    lines = f"{R}l.rule=Host(`a.b`) && PathPrefix(`/oauth2/`)", f"{S}l.loadbalancer.server.port=4180"
    [step] = resolved(app, labelled(*lines, name="login"))[0].resolution.steps
    assert (step.auth.service_id, step.auth.port) == ("login", 4180)
    assert "it leads to app, which it is to guard" in resolved(app)[0].resolution.closed
    stripping = labelled(*lines, f"{R}l.middlewares=s", f"{M}s.stripprefix.prefixes=/oauth2", name="login")
    assert "changes the path" in resolved(app, stripping)[0].resolution.closed


def test_the_errors_middleware_serves_a_login_page_only_if_name_limits_allow_it() -> None:
    login = in_stack("sso", "login", f"{S}pages.loadbalancer.server.port=80", f"{R}l.rule=Host(`l.b`)")
    login.spec.routes.append(parse_route("@auth"))
    lines = (f"{M}e.errors.{line}" for line in ("status=401,x", "service=pages", "query=start?rd={url}"))
    app = labelled(RULE, f"{R}r.middlewares=e,sso", f"{M}sso.forwardauth.address=http://login", *lines)
    result = resolved(app, login)[0].resolution
    assert (result.steps[0].auth.page, result.steps[0].auth.page_statuses) == ("/start?rd={url}", {401: 401})
    assert result.notes == []
    app.name_limits["pages pages"] = "shop"
    result = resolved(app, login)[0].resolution
    assert (result.steps[0].auth.page, result.notes) == ("", ["middleware e: errors has no meaning here"])


def test_labels_that_the_routes_do_not_reflect_cause_a_warning() -> None:
    def warnings(app: Service) -> list[str]:
        return label_warnings(app, resolved(app), Catalog.of([], [app], []))

    assert "gives no route" in warnings(labelled("traefik.tcp.routers.db.rule=HostSNI(`*`)"))[0]
    app = labelled(RULE, f"{R}admin.rule=Host(`a.b`) && PathPrefix(`/admin`)", f"{R}admin.middlewares=sso@file")
    del app.spec.routes[:]
    assert warnings(app) == []
    # The route as an earlier release stored it.
    app.spec.routes.append(parse_route("a.b"))
    assert "route a.b lacks the guard of router admin" in warnings(app)[0]


@pytest.mark.parametrize("text", [b"", b"\xff", b"a: [", b"a: &a {b: *a}", b"http: {{ env }}", b"#" * 40_000])
def test_a_bad_file_is_refused_in_one_line(text: bytes) -> None:
    with pytest.raises(SpecError, match=r"^[^\n]*file[^\n]*$"):
        read_file(text)


def test_labels_are_ignored_while_another_proxy_publishes_the_ports() -> None:
    app, proxy = labelled(RULE), labelled(name="traefik")
    proxy.spec.endpoint.ports.add(published_port=443, target_port=8443)
    assert resolved(app, proxy) == []
    proxy.spec.endpoint.ports[0].publish_mode = PortConfig.PUBLISH_MODE_HOST
    assert resolved(app, proxy) != []
    proxy.spec.task.container.image = "traefik:3"
    assert resolved(app, proxy) == []
    new = ServiceSpec(annotations=app.spec.annotations)
    assert "left to service traefik" in follow_labels(new, ServiceSpec(), "traefik")[0]
    assert new.routes == []


def test_label_routes_are_updated_and_explicit_routes_are_kept() -> None:
    stored = labelled(RULE).spec
    stored.routes[0].access_log = True
    stored.routes.append(parse_route("own.b"))
    asked = ServiceSpec.FromString(stored.SerializeToString())
    asked.annotations.labels[f"{R}r.rule"] = "Host(`c.b`)"
    assert follow_labels(asked, stored) == []
    assert [(route.host, route.access_log) for route in asked.routes] == [("c.b", True), ("own.b", False)]


def test_container_labels_are_used_if_the_service_has_none() -> None:
    spec = ServiceSpec()
    spec.task.container.labels[f"{R}r.rule"] = "Host(`a.b`)"
    assert [(route.host, route.port) for route in routes_of_labels(spec, [9000, 3000]).routes] == [("a.b", 3000)]
    spec.annotations.labels["traefik.enable"] = "true"
    assert "of the container is not read" in routes_of_labels(spec).warnings[0]


@given(
    st.dictionaries(
        st.sampled_from([f"{R}r.{key}" for key in ("rule", "priority", "service", "middlewares", "entrypoints")]),
        st.lists(st.sampled_from([*'()!,`"\\é 1-', "&&", "||", "Host(`a.b`)", "Path(`/{`)", "Query"])).map("".join),
    )
)
def test_any_labels_give_routes_that_managers_accept(labels: dict[str, str]) -> None:
    check_routes(ServiceSpec(routes=read_labels(labels).routes))
