"""`POST /build`: its parameters and its final output lines."""

import base64
import json

import pytest

from flota.docker_api.translation.build import made, options, unused
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.v1.local_pb2 import Image

# The parameters that docker 20.10 sends for `docker build .`.
USUAL = {
    "buildargs": "{}", "cachefrom": "[]", "cgroupparent": "", "cpuperiod": "0", "cpuquota": "0", "cpusetcpus": "",
    "cpusetmems": "", "cpushares": "0", "dockerfile": "Dockerfile", "labels": "{}", "memory": "0", "memswap": "0",
    "networkmode": "default", "rm": "1", "shmsize": "0", "target": "", "ulimits": "null", "version": "1",
}  # fmt: skip


def test_query_parameters_become_build_options() -> None:
    plain = options(USUAL, [], "")
    assert (plain.dockerfile, list(plain.references), plain.pull, dict(plain.arguments)) == (
        "Dockerfile",
        [],
        False,
        {},
    )
    given = {"buildargs": '{"A": "1", "B": null}', "labels": '{"l": "x"}', "target": "t", "pull": "1"}
    full = options(USUAL | given | {"platform": "linux/amd64", "nocache": "1"}, ["a:1", "b"], "")
    assert (plain.no_cache, full.no_cache) == (False, True)
    assert (dict(full.arguments), dict(full.labels), full.target, full.pull) == ({"A": "1"}, {"l": "x"}, "t", True)
    assert (full.platform, list(full.references)) == ("linux/amd64", ["a:1", "b"])


def test_hosts_and_ulimits() -> None:
    given = options({"ulimits": '[{"Name": "nofile", "Hard": 2, "Soft": 1}]'}, [], "", ["a:::1", "b:host-gateway"])
    assert (list(given.hosts), list(given.ulimits)) == (["a:::1", "b:host-gateway"], ["nofile=1:2"])
    for query, hosts in (({"ulimits": '[{"Name": "x"}]'}, []), ({"ulimits": "x"}, []), ({}, ["a"])):
        with pytest.raises(InvalidArgument, match="is needed"):
            options(query, [], "", hosts)


def test_credentials_are_keyed_by_registry_host() -> None:
    config = {"https://index.docker.io/v1/": {"username": "u", "password": "p"}, "reg:5000": {"auth": "eDp5"}}
    auths = options({}, [], base64.urlsafe_b64encode(json.dumps(config).encode()).decode()).registry_auths
    assert {host: json.loads(base64.urlsafe_b64decode(auth)) for host, auth in auths.items()} == {
        "docker.io": {"username": "u", "password": "p"},
        "reg:5000": {"auth": "eDp5"},
    }


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("remote", "https://example.com/a.git"), ("networkmode", "front"), ("memory", "1000000"),
        ("version", "3"), ("squash", "1"), ("outputs", '[{"Type": "local"}]'),
    ],
)  # fmt: skip
def test_unsupported_parameters_are_refused_by_name(name: str, value: str) -> None:
    with pytest.raises(Unsupported, match=f"invalid {name} "):
        options(USUAL | {name: value}, [], "")


def test_a_buildkit_archive_upload_is_refused_with_a_workaround() -> None:
    with pytest.raises(Unsupported, match="DOCKER_BUILDKIT=0"):
        options(USUAL | {"version": "2", "remote": "upload-request"}, [], "")


@pytest.mark.parametrize(("name", "value"), [("buildargs", "{"), ("buildargs", '{"A": 1}'), ("labels", "[1]")])
def test_bad_input_names_the_field(name: str, value: str) -> None:
    with pytest.raises(InvalidArgument, match=f"invalid {name}"):
        options({name: value}, [], "")


def test_the_final_lines_report_the_image_id_and_tags() -> None:
    image = Image(id="sha256:" + "ab" * 32)
    assert list(made(image, ["app", "reg:5000/app:2"])) == [
        {"aux": {"ID": image.id}},
        {"stream": "Successfully built abababababab\n"},
        {"stream": "Successfully tagged app:latest\n"},
        {"stream": "Successfully tagged reg:5000/app:2\n"},
    ]


def test_ignoring_an_external_cache_causes_a_warning() -> None:
    assert unused(USUAL) == ""
    assert "--cache-from is not used" in unused(USUAL | {"cachefrom": '["app:latest"]'})
