"""List and prune filters: every filter has a matching and a non-matching case."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from flota.docker_api import selection
from flota.docker_api.filters import Filters
from flota.docker_api.selection import Container
from flota.docker_api.translation import container
from flota.docker_api.translation.events import Event
from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api import swarm_filters
from flota.specs.docker_api.filters import Table, check, select
from flota.specs.docker_api.swarm_filters import FILES, NETWORKS, NODES, SERVICES, TASKS, VOLUMES, AnyNetwork
from flota.specs.docker_api.values import NANO, parse_moment
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.local_pb2 import GetBuildCacheResponse, Image
from flota.v1.objects_pb2 import Network, Node, Secret, Service, Task
from flota.v1.types_pb2 import ContainerHealth, Mount, NodeRole, PortConfig, TaskState, Volume

HOUR = 3600 * NANO
_OLD, _NEW = 1_000 * NANO, 2_000_000_000 * NANO


def _plain(name: str = "db", image: str = "sha256:b", **task: Any) -> Container:
    """Return a running standalone container."""
    made = Task(id=name, **task)
    made.service_annotations.name = name
    made.status.state = TaskState.TASK_STATE_RUNNING
    made.meta.created_at.FromNanoseconds(_NEW)
    plain = PlainContainer(task=made)
    plain.started_at.FromNanoseconds(_NEW)
    return Container(container.Local(made, plain, image))


def _changed(one: Container, change: Callable[[Task], Any], **local: Any) -> Container:
    change(one.task)
    return Container(one.local._replace(**local), one.networks)


def _ended(task: Task) -> None:
    task.status.state = TaskState.TASK_STATE_FAILED
    task.status.container.exit_code = 7


def _publishing(task: Task) -> None:
    task.status.ports.ports.add(published_port=8080, target_port=80, protocol=PortConfig.PROTOCOL_TCP)


def _old(thing: Any) -> Any:
    thing.created_at.FromNanoseconds(_OLD) if hasattr(thing, "created_at") else thing.meta.created_at.FromNanoseconds(
        _OLD
    )
    return thing


def _image(**fields: Any) -> Image:
    made = Image(id="sha256:1", **fields)
    made.created_at.FromNanoseconds(_NEW)
    return made


def _network(name: str = "lan", *, is_used: bool = False, old: bool = False, **fields: Any) -> AnyNetwork:
    made = Network(id=f"id-{name}")
    made.spec.annotations.name, made.spec.driver.name = name, fields.get("driver", "bridge")
    made.spec.annotations.labels.update(fields.get("labels", {}))
    made.spec.ingress = fields.get("ingress", False)
    made.meta.created_at.FromNanoseconds(_OLD if old else _NEW)
    return AnyNetwork(made, is_used)


def _named(kind: Any, name: str, **labels: str) -> Any:
    made = kind(id=f"id-{name}")
    made.spec.annotations.name = name
    made.spec.annotations.labels.update(labels)
    return made


def _node(name: str, role: int = NodeRole.NODE_ROLE_WORKER, **labels: str) -> Node:
    made = Node(id=f"id-{name}")
    made.description.hostname, made.role = name, role  # type: ignore[assignment]
    made.spec.annotations.labels.update(labels)
    made.description.engine.labels.update(labels)
    return made


def _global(name: str) -> Service:
    made = _named(Service, name)
    getattr(made.spec, "global").SetInParent()
    return made  # type: ignore[no-any-return]


def _task(name: str = "web", **fields: Any) -> Task:
    made = Task(id=f"id-{name}", slot=1, **fields)
    made.service_annotations.name = name
    made.service_annotations.labels.update({"l": name})
    return made


_A_TASK = Container(container.Local(Task(id="t", service_id="s")))
_MOUNT = Mount(type=Mount.TYPE_VOLUME, source="data", target="/data")
_EVENT = Event("container", "exec_start: sh", "c1", {"name": "web", "image": "nginx:1", "l": "1"}, "local")
_OTHER_EVENT = Event("volume", "create", "v1", {"name": "data"}, "swarm")
# A filter's value, an object that matches it, and one that does not (None if every object matches).
type Case = tuple[str, Any, Any]
CASES: list[tuple[Table[Any], Any, dict[str, Case]]] = [
    (
        selection.CONTAINERS,
        Container(container.Local(Task())),
        {
            "ancestor": ("sha256:a", _plain(image="sha256:a"), _plain()),
            "annotation": (
                "a=b",
                Container(
                    container.Local(Task(), PlainContainer(asked=b'{"HostConfig": {"Annotations": {"a": "b"}}}'))
                ),
                _plain(),
            ),
            "before": (str(_NEW), Container(container.Local(_old(Task()))), _plain()),
            "exited": ("7", _changed(_plain(), _ended), _plain()),
            "expose": ("80/tcp", _changed(_plain(), lambda task: None, exposed=("80/tcp",)), _plain()),
            "health": (
                "healthy",
                _changed(_plain(), lambda task: None, health=ContainerHealth(state=ContainerHealth.STATE_HEALTHY)),
                _plain(),
            ),
            "id": ("a" * 64, _plain("a" * 64), _plain("b" * 64)),
            "is-task": ("true", _A_TASK, _plain()),
            "isolation": ("default", _plain(), None),
            "label": (
                "l=1",
                _changed(_plain(), lambda task: task.spec.container.labels.update(l="1")),
                _plain(),
            ),
            "name": ("^db$", _plain("db"), _plain("db-proxy")),
            "network": ("lan", Container(_plain().local, ("lan",)), Container(_plain().local, ("lan2",))),
            "publish": ("8080/tcp", _changed(_plain(), _publishing), _plain()),
            "since": (str(_OLD), _plain(), Container(container.Local(_old(Task())))),
            "status": ("running", _plain(), _changed(_plain(), _ended)),
            "volume": ("data", _changed(_plain(), lambda task: task.spec.container.mounts.append(_MOUNT)), _plain()),
        },
    ),
    (
        selection.CONTAINERS_PRUNE,
        Container(container.Local(Task())),
        {
            "label": ("l", _changed(_plain(), lambda task: task.spec.container.labels.update(l="1")), _plain()),
            "label!": ("keep", _plain(), _changed(_plain(), lambda task: task.spec.container.labels.update(keep="1"))),
            "until": ("24h", Container(container.Local(_old(Task()))), _plain()),
        },
    ),
    (
        selection.IMAGES,
        Image(),
        {
            "before": (str(_NEW), _old(_image()), _image()),
            "dangling": ("true", _image(), _image(references=["a:1"])),
            "label": ("l!=1", _image(), _image(labels={"l": "1"})),
            "label!": ("l=1", _image(labels={"l": "2"}), _image(labels={"l": "1"})),
            "reference": ("my*", _image(references=["mysql:8"]), _image(references=["my/app:1"])),
            "since": (str(_OLD), _image(), _old(_image())),
            "until": ("1h", _old(_image()), _image()),
        },
    ),
    (
        selection.IMAGES_PRUNE,
        Image(),
        {
            "dangling": ("true", _image(), _image(references=["a:1"])),
            "label": ("l", _image(labels={"l": "1"}), _image()),
            "label!": ("keep", _image(), _image(labels={"keep": ""})),
            "until": ("1h", _old(_image()), _image()),
        },
    ),
    (
        selection.BUILD_CACHE,
        GetBuildCacheResponse(),
        {
            "until": ("24h", GetBuildCacheResponse(), GetBuildCacheResponse(used_at=Timestamp(seconds=1 << 33))),
        },
    ),
    (
        VOLUMES,
        Volume(),
        {
            "dangling": ("true", Volume(), Volume(task_ids=["t"])),
            "driver": ("local", Volume(), Volume(driver="nfs")),
            "label": ("l", Volume(labels={"l": ""}), Volume()),
            "name": ("^data$", Volume(name="data"), Volume(name="data2")),
        },
    ),
    (
        selection.VOLUMES_PRUNE,
        Volume(),
        {
            "all": ("false", Volume(labels={ANONYMOUS: ""}), Volume(name="data")),
            "label": ("l", Volume(labels={"l": ""}), Volume()),
            "label!": ("keep", Volume(), Volume(labels={"keep": ""})),
        },
    ),
    (
        NETWORKS,
        AnyNetwork(Network()),
        {
            "dangling": ("true", _network(), _network(is_used=True)),
            "driver": ("bridge", _network(), _network(driver="overlay")),
            "id": ("^id-lan$", _network(), _network("lan2")),
            "label": ("l", _network(labels={"l": ""}), _network()),
            "name": ("^lan$", _network(), _network("lan2")),
            "scope": ("swarm", _network(driver="overlay"), _network()),
            "type": ("custom", _network(), _network(ingress=True)),
        },
    ),
    (
        selection.NETWORKS_PRUNE,
        AnyNetwork(Network()),
        {
            "label": ("l", _network(labels={"l": ""}), _network()),
            "label!": ("keep", _network(), _network(labels={"keep": ""})),
            "until": ("24h", _network(old=True), _network()),
        },
    ),
    (
        SERVICES,
        Service(),
        {
            "id": ("id-w", _named(Service, "web"), _named(Service, "db")),
            "label": ("l=1", _named(Service, "web", l="1"), _named(Service, "db", l="2")),
            "mode": ("global", _global("web"), _named(Service, "db")),
            "name": ("we", _named(Service, "web"), _named(Service, "db")),
            "runtime": ("container", _named(Service, "web"), None),
        },
    ),
    (
        NODES,
        Node(),
        {
            "id": ("id-a", _node("a"), _node("b")),
            "label": ("l", _node("a", l="1"), _node("b")),
            "membership": ("accepted", _node("a"), None),
            "name": ("a", _node("a"), _node("b")),
            "node.label": ("l=1", _node("a", l="1"), _node("b")),
            "role": ("manager", _node("a", NodeRole.NODE_ROLE_MANAGER), _node("b")),
        },
    ),
    (
        TASKS,
        Task(),
        {
            "desired-state": ("running", _task(desired_state=TaskState.TASK_STATE_RUNNING), _task()),
            "id": ("id-web", _task(), _task("db")),
            "label": ("l=web", _task(), _task("db")),
            "name": ("web.1", _task(), _task("db")),
            "node": ("n1", _task(node_id="n1"), _task()),
            "runtime": ("container", _task(), None),
            "service": ("s1", _task(service_id="s1"), _task()),
        },
    ),
    (
        FILES,
        Secret(),
        {
            "id": ("id-a", _named(Secret, "a"), _named(Secret, "b")),
            "label": ("l", _named(Secret, "a", l=""), _named(Secret, "b")),
            "name": ("a", _named(Secret, "ab"), _named(Secret, "b")),
            "names": ("a", _named(Secret, "a"), _named(Secret, "ab")),
        },
    ),
    (
        selection.EVENTS,
        Event("", "", ""),
        {
            **{kind: ("x", Event(kind, "create", "x1"), _EVENT) for kind in ("config", "network", "node", "secret")},
            **{kind: ("x", Event(kind, "create", "x1"), _EVENT) for kind in ("daemon", "plugin", "service", "volume")},
            "container": ("we", _EVENT, _OTHER_EVENT),
            "event": ("exec_start", _EVENT, _OTHER_EVENT),
            "image": ("nginx", _EVENT, _OTHER_EVENT),
            "label": ("l=1", _EVENT, _OTHER_EVENT),
            "scope": ("local", _EVENT, _OTHER_EVENT),
            "type": ("container", _EVENT, _OTHER_EVENT),
        },
    ),
]


@pytest.mark.parametrize(("table", "blank", "cases"), CASES)
def test_every_filter_selects(table: selection.Table[Any], blank: Any, cases: dict[str, Case]) -> None:
    assert cases.keys() == table.keys(), "each filter there is has its case"
    for key, (value, chosen, left) in cases.items():
        wanted = Filters(json.dumps({key: [value]}), table)
        assert select(table, wanted, [chosen], blank) == [chosen], key
        other = Filters(json.dumps({key: ["pending" if key == "membership" else "another"]}), table)
        if left is not None:
            assert select(table, wanted, [left], blank) == [], key
        else:
            assert select(table, other, [chosen], blank) == [], key


def test_a_prefix_of_a_predefined_networks_name_selects_nothing() -> None:
    """The ID of a predefined network is its name, so ID prefix matching must not apply."""
    one = Container(_changed(_plain(), lambda task: task.networks.add(network_id="bridge")).local, ("bridge",))
    for value, found in (("bridge", [one]), ("b", [])):
        wanted = Filters(json.dumps({"network": [value]}), selection.CONTAINERS)
        assert select(selection.CONTAINERS, wanted, [one], Container(container.Local(Task()))) == found


def test_every_filter_table_has_cases() -> None:
    defined = vars(selection) | vars(swarm_filters)
    tables = [value for name, value in defined.items() if name.isupper() and isinstance(value, dict)]
    assert len(tables) == len(CASES)
    assert all(any(table is walked for walked, _, _ in CASES) for table in tables)


@pytest.mark.parametrize(
    ("table", "filters", "said"),
    [
        (VOLUMES, {"dangling": ["perhaps"]}, "true or false"),
        (VOLUMES, {"name": ["a("]}, "regular expression"),
        (selection.IMAGES, {"until": ["yesterday"]}, "a duration"),
        (selection.IMAGES, {"until": ["1h", "2h"]}, "one moment"),
        (selection.IMAGES, {"reference": ["[a"]}, "pattern"),
    ],
)
def test_invalid_values_are_refused_even_without_objects_to_filter(table: Any, filters: Any, said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        check(table, Filters(json.dumps(filters), table), Volume() if table is VOLUMES else Image())


@pytest.mark.parametrize("port", ["a", "80/icmp", "70000", "9-8", "0.0.0.0:80", "-1"])
def test_invalid_ports_are_refused(port: str) -> None:
    with pytest.raises(InvalidArgument, match="filter publish"):
        selection.check_containers(Filters(json.dumps({"publish": [port]}), selection.CONTAINERS))


def test_a_port_range_is_expanded() -> None:
    wanted = Filters('{"expose": ["79-81"]}', selection.CONTAINERS)
    selection.check_containers(wanted)
    assert wanted.get("expose") == ["79/tcp", "80/tcp", "81/tcp"]


def test_durations_unix_times_and_dates_are_parsed() -> None:
    now = 1_700_000_000 * NANO
    assert parse_moment("24h", now) == now - 24 * HOUR
    assert parse_moment("1h30m.5s", now) == now - HOUR * 3 // 2 - NANO // 2
    assert parse_moment("-1h", now) == now + HOUR
    assert parse_moment("1700000000.5", now) == now + NANO // 2
    assert parse_moment("2023-11-14T22:13:20Z", now) == now
    assert parse_moment("2023-11-14T22:13:20.25+00:00", now) == now + NANO // 4
    assert parse_moment("2023-11-15T00:13+02:00", now) == now - 20 * NANO
    assert parse_moment("2023-11-14Z", now) == now - now % (24 * HOUR)
    for text in ("", "h", "1d", "2023-13-01", "99999999999h", "0001-01-01", "1" * 30):
        with pytest.raises(ValueError):  # noqa: PT011 - the text is all it says
            parse_moment(text, now)


def test_deeply_nested_filters_are_refused() -> None:
    with pytest.raises(InvalidArgument, match="a JSON object of lists of strings is needed"):
        Filters("[" * 100_000, ["label"])
