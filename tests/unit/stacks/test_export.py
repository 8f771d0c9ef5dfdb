"""Exporting specs to a Compose file that, when deployed, gives the same specs."""

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import assume, example, given

from flota.specs.defaults import with_defaults
from flota.stacks.compose.loading import Source, load
from flota.stacks.compose.writing import to_yaml
from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack
from flota.stacks.translation.exporting import export
from flota.stacks.translation.stack import translate
from tests.examples import fewer
from tests.unit.stacks.exports import exported
from tests.unit.stacks.helpers import stack
from tests.unit.stacks.projects import CASES, FILES, Case
from tests.unit.stacks.trees import DOCUMENTS
from tests.unit.stacks.written import ENVIRONMENT, written


def by_name(specs: Iterable[Any]) -> dict[str, Any]:
    return {spec.annotations.name: spec for spec in specs}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=[case.name for case in CASES])
def test_example_stacks_round_trip_through_an_export(case: Case) -> None:
    wanted = translate(case.load(), "shop")
    text = to_yaml(exported(wanted).tree)
    again = translate(load([Source("exported", text)], str(FILES), {}), "shop")
    assert by_name([with_defaults(spec) for spec in again.services]) == by_name(
        [with_defaults(spec) for spec in wanted.services]
    )
    assert by_name(again.networks) == by_name(wanted.networks)
    assert by_name(again.configs) == by_name(wanted.configs)
    assert again.secrets == []
    assert {("secret", spec.annotations.name) for spec in wanted.secrets if used(wanted, spec.annotations.name)} <= set(
        again.external
    )
    assert [text for text in again.warnings if "anonymous volume" not in text] == []


@pytest.mark.slow
@fewer()
@given(DOCUMENTS)
@example({"services": {"web": {"image": "web", "dns": "no-address"}}})
def test_generated_stacks_round_trip_through_an_export(tree: Any) -> None:
    try:
        wanted = translate(load([Source("c.yml", written(tree))], "/nowhere", ENVIRONMENT, name="s"), "s")
    except ComposeError:
        assume(False)
    text = to_yaml(exported(wanted).tree)
    again = translate(load([Source("exported", text)], "/elsewhere", {}), "s")
    assert by_name([with_defaults(spec) for spec in again.services]) == by_name(
        [with_defaults(spec) for spec in wanted.services]
    )
    assert by_name(again.networks) == by_name(wanted.networks)


def used(wanted: Stack, secret: str) -> bool:
    return any(each.secret_name == secret for spec in wanted.services for each in spec.task.container.secrets)


def test_an_export_omits_default_values() -> None:
    text = (
        "services: {web: {image: x, ports: ['80:80'], secrets: [s], volumes: [v:/v]}}\n"
        "secrets: {s: {content: x}}\nvolumes: {v: }"
    )
    assert exported(stack(text)).tree == {
        "name": "s",
        "services": {
            "web": {
                "image": "x",
                "deploy": {"replicas": 1},
                "ports": [{"target": 80, "published": "80", "protocol": "tcp", "mode": "ingress"}],
                "secrets": [{"source": "s"}],
                "volumes": [{"type": "volume", "source": "v", "target": "/v"}],
            }
        },
        "secrets": {"s": {"external": True, "name": "s_s"}},
        "volumes": {"v": {}},
    }


@pytest.mark.parametrize(
    "keys",
    [
        "volumes: [{type: volume, target: /v, volume: {labels: {a: b}}}]",
        "volumes: [{type: volume, source: v, target: /v, volume: {labels: {a: b}}}]",
        "cap_add: [NET_ADMIN, CAP_NET_ADMIN, net_admin]",
    ],
)
def test_alternative_notations_round_trip_through_an_export(keys: str) -> None:
    wanted = stack(f"services: {{web: {{image: x, {keys}}}}}\nvolumes: {{v: {{external: true, name: vol}}}}")
    again = translate(load([Source("exported", to_yaml(exported(wanted).tree))], "/", {}), "s")
    assert by_name(map(with_defaults, again.services)) == by_name(map(with_defaults, wanted.services))


def test_settings_that_compose_cannot_express_cause_a_warning() -> None:
    wanted = stack("services: {web: {image: x}}")
    wanted.services[0].task.force_update = 1
    wanted.services[0].task.placement.platforms.add(os="linux", architecture="amd64")
    wanted.services[0].task.placement.platforms.add(os="linux", architecture="arm64")
    assert exported(wanted).warnings == [
        "service web: Compose cannot express this: it was updated with --force",
    ]


def test_configs_that_are_not_text_are_external() -> None:
    wanted = stack("services: {web: {image: x, configs: [c]}}\nconfigs: {c: {content: x}}")
    wanted.configs[0].data = b"\xff"
    made = exported(wanted)
    assert made.tree["configs"] == {"c": {"external": True, "name": "s_c"}}
    assert made.warnings == ["config s_c: it is not text, so the file names it as external"]


def test_predefined_networks_are_exported_as_external() -> None:
    text = "services: {web: {image: x, networks: [machine]}}\nnetworks: {machine: {external: true, name: host}}"
    wanted = stack(text)
    again = export("s", wanted.services, {}, {})
    assert again.tree["networks"] == {"host": {"external": True}}
    same = translate(load([Source("exported", to_yaml(again.tree))], str(FILES), {}), "s")
    assert same.services == wanted.services


@pytest.mark.parametrize(
    ("driver", "options"), [("macvlan", {"macvlan_mode": "vepa"}), ("ipvlan", {"ipvlan_mode": "l2"})]
)
def test_macvlan_and_ipvlan_networks_round_trip_through_an_export(driver: str, options: dict[str, str]) -> None:
    network = {
        "driver": driver,
        "driver_opts": {"parent": "eth0.20"} | options,
        "enable_ipv6": True,
        "ipam": {
            "config": [
                {
                    "subnet": "192.168.1.0/24",
                    "ip_range": "192.168.1.64/27",
                    "gateway": "192.168.1.1",
                    "aux_addresses": {"printer": "192.168.1.65"},
                },
                {"subnet": "2001:db8::/64"},
            ]
        },
    }
    attachment = {"lan": {"ipv4_address": "192.168.1.70"}}
    text = to_yaml({"services": {"web": {"image": "x", "networks": attachment}}, "networks": {"lan": network}})
    wanted = stack(text)
    assert wanted.warnings == []
    again = exported(wanted)
    assert again.warnings == []
    assert again.tree["networks"] == {"lan": network}
    assert again.tree["services"]["web"]["networks"] == attachment


def test_an_unset_variable_is_exported_without_a_value() -> None:
    wanted = stack("services: {web: {image: x, environment: {A: 1}}}")
    wanted.services[0].task.container.env.append("TOKEN")
    made = exported(wanted)
    assert made.tree["services"]["web"]["environment"] == {"A": "1", "TOKEN": None}
    assert not made.warnings


@pytest.mark.parametrize("section", ["volumes", "networks", "secrets", "configs"])
def test_an_own_and_an_external_object_get_distinct_keys(section: str) -> None:
    uses = ["other:/a", "data:/b"] if section == "volumes" else ["other", "data"]
    own = {"content": "x"} if section in ("secrets", "configs") else {}
    objects = {"data": own, "other": {"external": True, "name": "data"}}
    wanted = stack(to_yaml({"services": {"web": {"image": "x", section: uses}}, section: objects}))
    tree = exported(wanted).tree
    assert set(tree[section]) == {"data", "data-2"}
    assert tree[section]["data-2"] == objects["other"]
    assert with_defaults(stack(to_yaml(tree)).services[0]) == with_defaults(wanted.services[0])
