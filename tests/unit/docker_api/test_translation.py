"""Round trips between Docker's JSON and flota's messages are lossless. Invalid fields are refused by name."""

import json
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import FlotaError, InvalidArgument, Unsupported
from flota.specs.docker_api import responses, shown_spec
from flota.specs.docker_api.docker_json import keep_ours
from flota.v1 import objects_pb2 as objects
from flota.v1 import specs_pb2 as specs
from flota.v1 import types_pb2 as types
from tests.unit.docker_api.messages import Rules, messages


def _service(draw: st.DrawFn, spec: Any) -> None:
    mode = draw(st.sampled_from(["replicated", "global", "replicated_job", "global_job"]))
    if spec.WhichOneof("mode") != mode:
        getattr(spec, mode).SetInParent()
    if mode == "replicated" and not spec.replicated.HasField("replicas"):
        spec.replicated.replicas = 1
    # Docker's JSON always contains these parts.
    spec.annotations.SetInParent()
    spec.endpoint.SetInParent()
    spec.task.container.SetInParent()


def _container(draw: st.DrawFn, spec: Any) -> None:
    # Registry credentials are sent in an HTTP header, not in the JSON.
    spec.registry_auth = ""


def _mount(draw: st.DrawFn, mount: Any) -> None:
    # Docker's JSON of a service has no tmpfs options.
    del mount.tmpfs_options[:]
    # The JSON contains only the options of the mount's own type.
    kind = types.Mount.Type.Name(mount.type).removeprefix("TYPE_").lower()
    for field in mount.DESCRIPTOR.fields:
        if field.name.startswith(("bind_", "volume_", "tmpfs_")) and not field.name.startswith(kind):
            mount.ClearField(field.name)
    # Docker's JSON of a service has no tmpfs options.
    del mount.tmpfs_options[:]


def _attachment(draw: st.DrawFn, attachment: Any) -> None:
    # Managers refuse links in services.
    del attachment.links[:]


def _generic(draw: st.DrawFn, resource: Any) -> None:
    if resource.name:
        resource.count = 0


def _reference(draw: st.DrawFn, reference: Any) -> None:
    reference.file.SetInParent()


def _preference(draw: st.DrawFn, preference: Any) -> None:
    preference.spread.SetInParent()


def _requirements(draw: st.DrawFn, resources: Any) -> None:
    # Managers refuse these fields in services.
    for field in ("cpu_shares", "cpuset_cpus", "cpuset_mems"):
        resources.ClearField(field)
    # They also refuse negative numbers, and a sum of memory and swap that is less than the memory limit.
    if not 0 <= resources.limits.memory_bytes <= resources.memory_swap_bytes:
        resources.memory_swap_bytes = draw(st.sampled_from([0, -1]))
    resources.pids_limit = max(resources.pids_limit, 0)
    if resources.memory_swappiness < 0:
        resources.ClearField("memory_swappiness")


def _route(draw: st.DrawFn, route: Any) -> None:
    # Managers compute the resolution for the nodes, and refuse it in a spec.
    route.ClearField("resolution")


RULES: Rules = {
    "HttpRoute": _route,
    "ResourceRequirements": _requirements,
    "ServiceSpec": _service,
    "ContainerSpec": _container,
    "Mount": _mount,
    "NetworkAttachmentConfig": _attachment,
    "GenericResource": _generic,
    "SecretReference": _reference,
    "ConfigReference": _reference,
    "PlacementPreference": _preference,
}


def over_the_wire(shape: Any) -> Fields:
    return Fields(json.loads(json.dumps(shape)))


@pytest.mark.slow
@given(messages(specs.ServiceSpec, RULES))
def test_a_service_spec_round_trips(spec: specs.ServiceSpec) -> None:
    assert requests.service_spec(over_the_wire(shown_spec.service_spec(spec))) == spec


def test_mandatory_fields_are_present_for_an_empty_spec() -> None:
    assert shown_spec.service_spec(specs.ServiceSpec()) == {
        "Name": "",
        "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": {}, "Resources": {}, "Placement": {}, "ForceUpdate": 0, "Runtime": "container",
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "EndpointSpec": {"Mode": "vip"},
    }  # fmt: skip


# flota's extension fields, by parent field. Docker's clients drop them when they write a spec back.
FLOTAS_OWN = {
    "": {"DependsOn", "Rebalance", "Routes", "Stopped"},
    "Placement": {"Strategy"},
    "ContainerSpec": {"Apparmor", "Devices", "SeccompProfile"},
    "Healthcheck": {"Action"},
    "VolumeOptions": {"Affinity"},
    "Ports": {"ProxyProtocol"},
}


def as_docker_writes(shape: Any, around: str = "") -> Any:
    if isinstance(shape, list):
        return [as_docker_writes(each, around) for each in shape]
    if not isinstance(shape, dict):
        return shape
    dropped = FLOTAS_OWN.get(around, set())
    return {key: as_docker_writes(value, key) for key, value in shape.items() if key not in dropped}


@pytest.mark.slow
@given(messages(specs.ServiceSpec, RULES))
def test_a_service_spec_round_trips_through_dockers_client(spec: specs.ServiceSpec) -> None:
    # Mounts are matched by their targets, so the targets must be unique.
    for number, mount in enumerate(spec.task.container.mounts):
        mount.target = f"/{number}"
    for number, port in enumerate(spec.endpoint.ports):
        port.published_port = number
    if spec.task.container.HasField("healthcheck") and not spec.task.container.healthcheck.test:
        spec.task.container.healthcheck.test.append("CMD")
    given = over_the_wire(as_docker_writes(shown_spec.service_spec(spec)))
    back = requests.service_spec(given)
    keep_ours(given, back, spec)
    assert back == spec


@given(messages(specs.NodeSpec, RULES))
def test_a_node_spec_round_trips(spec: specs.NodeSpec) -> None:
    assert requests.node_spec(over_the_wire(responses.node(objects.Node(spec=spec))["Spec"])) == _with(spec)


@given(messages(specs.ConfigSpec, RULES))
def test_a_config_spec_round_trips(spec: specs.ConfigSpec) -> None:
    assert requests.config_spec(over_the_wire(responses.config(objects.Config(spec=spec))["Spec"])) == _with(spec)


@given(messages(specs.ClusterSpec, RULES))
def test_a_cluster_spec_round_trips(spec: specs.ClusterSpec) -> None:
    spec.orchestration.task_history_retention_limit = 3
    # The signing certificate and key are never stored in the spec.
    spec.ca.signing_certificate = spec.ca.signing_key = b""
    # Docker's defaults are stored as unset.
    assume(spec.raft.election_tick != responses.ELECTION_TICK and spec.raft.heartbeat_tick != responses.HEARTBEAT_TICK)
    # The API never returns the client secret.
    spec.dashboard.sign_on.client_secret = ""
    if not spec.dashboard.sign_on.ByteSize():
        spec.dashboard.ClearField("sign_on")
    if not spec.dashboard.ByteSize():
        spec.ClearField("dashboard")
    back = requests.cluster_spec(over_the_wire(responses.cluster(objects.Cluster(spec=spec))["Spec"]))
    assert back == _with(spec)


def test_a_swarm_update_by_dockers_client_keeps_flotas_extension_fields() -> None:
    spec = specs.ClusterSpec(
        raft=specs.RaftConfig(snapshot_interval=10_000),
        encryption=specs.EncryptionConfig(encrypt_networks=True),
        strategy=types.PlacementStrategy.PLACEMENT_STRATEGY_BINPACK,
        rebalance=types.RebalancePolicy.REBALANCE_POLICY_ALWAYS,
        lost_after=specs.LostAfter(never=True),
        dashboard=specs.DashboardConfig(port=8443),
        allowed_registries=["docker.io/library"],
        registry_mirrors=["https://mirror.test"],
        insecure_registries=["10.0.0.0/8"],
    )
    spec.raft.read_lease.nanos = 300_000_000
    spec.ca.node_cert_expiry.seconds = 3600
    spec.dispatcher.heartbeat_period.seconds = 5
    spec.orchestration.task_history_retention_limit = 3
    shape = responses.cluster(objects.Cluster(spec=spec))["Spec"]
    for name in (
        "RegistryMirrors",
        "InsecureRegistries",
        "Strategy",
        "Rebalance",
        "LostAfter",
        "EncryptNetworks",
        "DashboardPort",
        "AllowedRegistries",
    ):
        del shape[name]
    del shape["Raft"]["ReadLease"]
    given = over_the_wire(shape)
    back = requests.cluster_spec(given)
    keep_ours(given, back, spec)
    assert back == _with(spec)


@given(messages(specs.NetworkSpec, RULES))
def test_a_network_spec_round_trips(spec: specs.NetworkSpec) -> None:
    spec.driver.name = "overlay"
    assert requests.network_spec(over_the_wire(responses.network(objects.Network(spec=spec)))) == _with(spec)


def _with(spec: Any) -> Any:
    spec.annotations.SetInParent()
    return spec


def test_a_secret_is_read_and_its_data_never_shown() -> None:
    spec = requests.secret_spec(Fields({"Name": "pw", "Data": "aGVsbG8=", "Labels": {"a": "b"}}))
    assert (spec.annotations.name, spec.data) == ("pw", b"hello")
    assert "Data" not in responses.secret(objects.Secret(spec=spec))["Spec"]


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"TaskTemplate": {"ContainerSpec": {"Image": 5}}}, "TaskTemplate.ContainerSpec.Image 5"),
        ({"TaskTemplate": {"ContainerSpec": {"Env": "A=B"}}}, "TaskTemplate.ContainerSpec.Env 'A=B': a list"),
        ({"Mode": {"Replicated": {"Replicas": -1}}}, "Mode.Replicated.Replicas -1"),
        ({"Mode": {"Replicated": {}, "Global": {}}}, "Mode"),
        ({"EndpointSpec": {"Ports": [{"TargetPort": 70000}]}}, "EndpointSpec.Ports[0].TargetPort 70000"),
        ({"EndpointSpec": {"Ports": [{"Protocol": "icmp"}]}}, "one of tcp, udp, sctp"),
        ({"UpdateConfig": {"FailureAction": "explode"}}, "UpdateConfig.FailureAction 'explode'"),
        ({"Labels": {"a": 1}}, "Labels.a 1"),
        ({"TaskTemplate": "web"}, "TaskTemplate 'web': a JSON object"),
    ],
)
def test_invalid_values_are_refused_with_their_path(body: Any, words: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        requests.service_spec(Fields(body))
    assert words in str(refused.value)


@pytest.mark.parametrize(
    ("container", "words"),
    [
        ({"Privileges": {"AppArmor": {"Mode": "mine"}}}, "AppArmor"),
        ({"Privileges": {"CredentialSpec": {"File": "x"}}}, "CredentialSpec"),
        ({"Privileges": {"SELinuxContext": {"User": "x"}}}, "SELinuxContext"),
        ({"Privileges": {"Seccomp": {"Mode": "custom", "Profile": "e30="}}}, "Seccomp"),
        ({"Isolation": "hyperv"}, "Isolation"),
        ({"Configs": [{"Runtime": {}, "ConfigID": "x"}]}, "Runtime"),
    ],
)
def test_unsupported_security_settings_are_refused_not_ignored(container: Any, words: str) -> None:
    with pytest.raises(Unsupported) as refused:
        requests.service_spec(Fields({"TaskTemplate": {"ContainerSpec": container}}))
    assert words in str(refused.value)


def test_privileges_round_trip() -> None:
    privileges = {"NoNewPrivileges": True, "Seccomp": {"Mode": "unconfined"}}
    same = {"AppArmor": {"Mode": "disabled"}, "SELinuxContext": {"Disable": True}, "CredentialSpec": None}
    spec = requests.service_spec(Fields({"TaskTemplate": {"ContainerSpec": {"Privileges": privileges | same}}}))
    container = spec.task.container
    assert (container.no_new_privileges, container.seccomp_unconfined) == (True, True)
    assert container.apparmor == "unconfined"
    assert shown_spec.task_spec(specs.TaskSpec(container=container))["ContainerSpec"]["Privileges"] == privileges


def test_nulls_unknown_keys_and_any_key_case_are_accepted_as_in_go() -> None:
    spec = requests.service_spec(
        Fields(
            {
                "name": "web",
                "Labels": None,
                "TaskTemplate": {"containerSpec": {"image": "busybox", "Mounts": None}, "Runtime": "container"},
                "Mode": {"Replicated": {"Replicas": None}, "Global": None},
                "Unknown": {"x": 1},
            }
        )
    )
    assert (spec.annotations.name, spec.task.container.image) == ("web", "busybox")
    assert spec.WhichOneof("mode") == "replicated"
    assert not spec.replicated.HasField("replicas")


def test_external_cas_are_refused_and_other_ca_settings_are_read() -> None:
    with pytest.raises(Unsupported, match="CAConfig"):
        requests.cluster_spec(Fields({"CAConfig": {"ExternalCAs": [{"URL": "x"}]}}))
    given = requests.cluster_spec(Fields({"CAConfig": {"ForceRotate": 1, "SigningCACert": "x", "SigningCAKey": "y"}}))
    assert (given.ca.force_rotate, given.ca.signing_certificate, given.ca.signing_key) == (1, b"x", b"y")
    assert not requests.cluster_spec(Fields({"CAConfig": {"ForceRotate": 0, "NodeCertExpiry": 0}})).ca.ByteSize()


def test_the_legacy_top_level_networks_field_is_accepted() -> None:
    spec = requests.service_spec(Fields({"Networks": [{"Target": "front"}], "TaskTemplate": {}}))
    assert [network.target for network in spec.task.networks] == ["front"]


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
)


@given(st.dictionaries(st.sampled_from(["TaskTemplate", "Mode", "EndpointSpec", "UpdateConfig", "Labels"]), JSON))
def test_arbitrary_json_is_accepted_or_refused_in_one_line(body: Any) -> None:
    said = "x"
    try:
        requests.service_spec(Fields(body))
    except FlotaError as error:
        said = str(error)
    assert "\n" not in said


def test_dockers_client_keeps_the_route_of_the_dashboard() -> None:
    spec = specs.ClusterSpec(dashboard=specs.DashboardConfig(port=8443, route="admin.test", sign_on={"issuer": "i"}))
    given = over_the_wire(responses.cluster(objects.Cluster(spec=spec))["Spec"])
    back = requests.cluster_spec(given)
    keep_ours(given, back, spec)
    assert back.dashboard == spec.dashboard
