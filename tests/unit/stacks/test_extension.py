"""`x-flota:`, the extension for settings that Compose lacks: translation into specs and export."""

import json
from typing import Any

import pytest

from flota.stacks.extension import extension_tree
from flota.stacks.translation.exporting import export
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import HealthConfig, PlacementStrategy, RebalancePolicy
from tests.unit.stacks.helpers import refusal, spec, stack
from tests.unit.stacks.plans import changes


def test_each_key_is_a_field_of_the_spec() -> None:
    made = spec(
        "healthcheck: {test: [CMD, x]}, "
        "x-flota: {rebalance: always, strategy: binpack, health_action: unready, stopped: true}"
    )
    assert made.rebalance == RebalancePolicy.REBALANCE_POLICY_ALWAYS
    assert made.task.placement.strategy == PlacementStrategy.PLACEMENT_STRATEGY_BINPACK
    assert made.task.container.healthcheck.action == HealthConfig.ACTION_UNREADY
    assert made.stopped
    job = spec("deploy: {mode: replicated-job, replicas: 9}, x-flota: {max_concurrent: 2}").replicated_job
    assert (job.total_completions, job.max_concurrent) == (9, 2)


@pytest.mark.parametrize(("value", "stored"), [("[]", "none"), ("''", ""), ("auto", ""), ("[53/udp, 80]", "80,53/udp")])
def test_an_empty_list_waits_for_no_port(value: str, stored: str) -> None:
    assert spec(f"x-flota: {{wait_for_ports: {value}}}").wait_for_ports == stored


def test_a_service_that_sleeps_needs_a_route() -> None:
    said = "x-flota: {routes: [shop.example.com], sleep_after: 90s}"
    made = spec(said)
    assert made.sleep_after.seconds == 90
    assert extension_tree(made)["sleep_after"] == "1m30s"
    for key, why in (
        ("x-flota: {sleep_after: 90s}", "it has none"),
        (f"ports: [80], {said}", "published ports"),
        (f"deploy: {{mode: global}}, {said}", "only replicated services"),
        (said.replace("90s", "10ms"), "at least 1s"),
    ):
        assert why in refusal(f"services: {{a: {{image: x, {key}}}}}")


def test_lost_after_is_a_duration_or_never() -> None:
    for text in ("1m30s", "0s", "never"):
        assert extension_tree(spec(f"x-flota: {{lost_after: {text}}}")) == {"lost_after": text}
    assert not spec("x-flota: {lost_after: default}").HasField("lost_after")
    assert "or never" in refusal("services: {a: {image: x, x-flota: {lost_after: soon}}}")


def test_deadlines_of_updates() -> None:
    made = spec("x-flota: {update_deadline: 90s, rollback_deadline: 0s}")
    assert (made.update.deadline.seconds, made.update.parallelism) == (90, 1)
    assert extension_tree(made) == {"update_deadline": "1m30s", "rollback_deadline": "0s"}
    job = "services: {a: {image: x, deploy: {mode: global-job}, x-flota: {update_deadline: 1s}}}"
    assert "a job has no updates" in refusal(job)


def test_routes_use_the_command_line_syntax() -> None:
    routes = [
        "shop.example.com,port=8080",
        '/api,strip-path,"request-header=X-A:1, 2",response-header=Server:',
        "/b,access-log,maintenance,users=staff,error-page=oops,timeout=1m30s",
        "*.example.com,protocol=h2c,cookie=sid,user=joe:$5$salt$hash0123456789abcdefghi",
    ]
    made = spec(f"x-flota: {{routes: {json.dumps(routes).replace('$', '$$')}}}")
    assert made.routes[0] == HttpRoute(host="shop.example.com", port=8080)
    assert made.routes[1].request_headers["X-A"] == "1, 2"
    assert extension_tree(made) == {"routes": routes}


def test_labels_for_traefik_are_routes_too() -> None:
    made = stack("""
        services:
          shop:
            image: x
            deploy:
              labels:
                - traefik.http.routers.shop.rule=Host(`shop.example.com`) || Host(`www.example.com`)
                - traefik.http.routers.shop.entrypoints=websecure
                - traefik.http.routers.shop.middlewares=zip
                - traefik.http.services.shop.loadbalancer.server.port=8080
          other:
            image: x
            deploy:
              labels:
                traefik.http.middlewares.zip.compress: "true"
                traefik.http.routers.other.rule: Host(`other.example.com`)
            x-flota: {routes: []}
    """)
    trees = {spec.annotations.name: extension_tree(spec) for spec in made.services}
    assert trees == {"s_shop": {}, "s_other": {"routes": []}}, "an export leaves routers to the labels"
    routes = [(route.host, route.port, route.router.name) for spec in made.services for route in spec.routes]
    assert routes == [("shop.example.com", 8080, "shop"), ("www.example.com", 8080, "shop")]
    assert made.warnings == []


def test_a_login_service_gets_an_auth_route_and_explicit_routes_combine_with_labels() -> None:
    made = stack("""
        services:
          app:
            image: x
            labels: ["traefik.http.routers.app.rule=Host(`a.example.com`)"]
            x-flota: {routes: ["b.example.com,auth=http://login:9091/verify", "@labels"]}
          login: {image: x}
    """)
    assert {spec.annotations.name: extension_tree(spec)["routes"] for spec in made.services} == {
        "s_app": ["b.example.com,auth=http://login:9091/verify", "@labels"],
        "s_login": ["@auth"],
    }


@pytest.mark.parametrize("text", ["x-flota: {}", "x-flota: ", "x-flota: {stopped: false, health_action: restart}"])
def test_default_values_give_the_same_spec_as_no_keys(text: str) -> None:
    assert spec(text) == spec("")


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ("x-flota: {rebalence: always}", "x-flota.rebalence: the key is not known here; did you mean 'rebalance'?"),
        ("x-flota: {health-action: unready}", "did you mean 'health_action'?"),
        ("x-flota: {rebalance: on-joining}", "one of off, on-join, always is needed; did you mean 'on-join'?"),
        ("x-flota: {stopped: perhaps}", "x-flota.stopped: 'perhaps' is neither true nor false"),
        ("x-flota: always", "a mapping is needed, not the text 'always'"),
        (
            "x-flota: {routes: [a.example.com, 'b.example.com:80']}",
            "x-flota.routes[1]: invalid value 'b.example.com:80'",
        ),
        ("x-flota: {routes: [a..b]}", "x-flota.routes[0]: 'a..b': a name such as shop.example.com"),
        ("x-flota: {routes: [a, 'a/']}", "'a': it is given twice"),
        ("deploy: {x-flota: {stopped: true}}", "it belongs in the service, next to deploy:"),
        ("deploy: {mode: global}, x-flota: {rebalance: always}", "only services in mode replicated are rebalanced"),
        ("x-flota: {max_concurrent: 2}", "x-flota.max_concurrent: it applies only to deploy.mode: replicated-job"),
        ("healthcheck: {disable: true}, x-flota: {health_action: unready}", "the service has no health check"),
    ],
)
def test_errors_include_the_file_and_line(keys: str, said: str) -> None:
    line = refusal(f"services:\n  web:\n    image: x\n    {keys.replace(', x-flota', chr(10) + '    x-flota')}")
    assert line.startswith("c.yml:")
    assert said in line


def test_a_deploy_resets_keys_that_were_removed_from_the_file() -> None:
    assert changes("x-flota: {rebalance: always}", "") == ([("x-flota.rebalance", "always", None)], False)
    assert changes("", "x-flota: {stopped: true}")[0] == [("x-flota.stopped", None, "true")]


def test_changing_the_strategy_replaces_tasks() -> None:
    assert changes("", "x-flota: {strategy: binpack}") == ([("x-flota.strategy", None, "binpack")], True)


def test_manually_set_fields_are_exported() -> None:
    by_hand = ServiceSpec(rebalance=RebalancePolicy.REBALANCE_POLICY_OFF, stopped=True)
    by_hand.annotations.name = "s_web"
    by_hand.task.container.image = "x"
    by_hand.replicated.replicas = 1
    exported: Any = export("s", [by_hand], {}, {})
    assert exported.tree["services"]["web"]["x-flota"] == {"rebalance": "off", "stopped": True}
    assert exported.warnings == []
    assert extension_tree(ServiceSpec()) == {}


def test_release_and_autoscaling_keys_use_the_syntax_of_their_flags() -> None:
    said = "release_command: [migrate, a b], canary: '10%:90s', replicas_max: 9, target_requests: 2.5"
    assert extension_tree(spec(f"x-flota: {{routes: [a.test], {said}}}")) == {
        "release_command": "migrate 'a b'",
        "canary": "10%:1m30s",
        "replicas_max": "9",
        "target_requests": "2.5",
        "routes": ["a.test"],
    }
    for key, why in (("canary: 10%", "x-flota.canary"), ("replicas_max: 2, target_cpu: 70%", "x-flota.target_cpu")):
        assert why in refusal(f"services: {{a: {{image: x, x-flota: {{{key}}}}}}}")
