"""What a take-over carries over, warns of and refuses."""

from dataclasses import replace

import pytest

from flota.admin.take_over.containers import PROJECT, Container, DockerMount, DockerVolume
from flota.admin.take_over.facts import DockerImage, Size
from flota.admin.take_over.journal import FormerState, Journal, Journals, Phase
from flota.admin.take_over.measuring import measure
from flota.admin.take_over.plan import constrain_services, make_plan, unknown_project
from flota.admin.take_over.plan_text import plan_lines
from flota.terminal.failures import CommandFailed
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import Mount, NodeAvailability
from tests.unit.admin.take_over.projects import ANONYMOUS, APP, DB, FILE, container, facts, mounted, path_of

COPIED = {"s_db": path_of("s_db")}
NFS = {"type": "nfs", "device": ":/db", "o": "addr=10.0.0.9"}
IN_ANONYMOUS = [container("db", mounted(ANONYMOUS))]
IN_FOLDER = [container("db", DockerMount("/srv/db", "/data"))]
STOPPED = replace(DB, is_running=False, restart="no")
COPIED_LAST = Journal(Phase.DEPLOYING, COPIED, [], [FormerState(DB.id, DB.name, "always", True, DB.started_at)])
WRITES_FOLDER = container("job", DockerMount("/srv/db", "/db"), project="cron")
DRAINED = Node(spec={"availability": NodeAvailability.NODE_AVAILABILITY_DRAIN})


def db(mounts, volumes="db: {}"):
    return f"services: {{db: {{image: postgres, volumes: [{mounts}]}}}}\nvolumes: {{{volumes}}}"


def with_volume(**fields):
    return {"s_db": DockerVolume("s_db", path_of("s_db"), **fields)}


def other(*mounts, **fields):
    return [APP, DB, container("job", *mounts, project="cron", **fields)]


ACCEPTED = {
    "a named volume": (facts(), COPIED),
    "an anonymous volume that the file now names": (facts(db("db:/data/"), IN_ANONYMOUS), {"s_db": path_of(ANONYMOUS)}),
    "an empty anonymous volume": (facts(db("/data"), IN_ANONYMOUS, sizes={}), {}),
    "an anonymous volume that becomes a tmpfs": (facts(db("{type: tmpfs, target: /data}"), IN_ANONYMOUS), {}),
    "a folder stays in place": (facts(db("/srv/db:/data"), IN_FOLDER), {}),
    "a folder that becomes a volume": (facts(db("db:/data"), IN_FOLDER), {"s_db": "/srv/db"}),
    "a folder that becomes a part of a volume": (
        facts(db("{type: volume, source: db, target: /data, volume: {subpath: db}}"), IN_FOLDER),
        {"s_db": "/srv"},
    ),
    "a volume with another target": (facts(db("db:/elsewhere"), [DB]), COPIED),
    "a project that is down": (facts(containers=[], docker_volumes=with_volume()), COPIED),
    "shared storage": (
        facts(db("db:/data", f"db: {{driver_opts: {NFS}}}"), [DB], docker_volumes=with_volume(options=NFS)),
        {},
    ),
    "another container reads": (facts(containers=other(mounted("s_db", writes=False))), COPIED),
    "another writer is stopped": (facts(containers=other(mounted("s_db"), is_running=False)), COPIED),
    "another container mounts the machine": (facts(containers=other(DockerMount("/", "/host"))), COPIED),
    "an empty volume in flota": (facts(flota_volumes={"s_db": False}), COPIED),
    "its own earlier copy": (facts(flota_volumes={"s_db": True}, journal=Journal(volumes=COPIED)), COPIED),
    "a volume that another take-over has brought": (
        facts(
            db("db:/data:ro"),
            [container("db", mounted("s_db", writes=False))],
            shared_volumes=COPIED,
            flota_volumes={"s_db": True},
        ),
        {},
    ),
    "a folder that is already shared": (facts(db("/srv/db:/data"), [*IN_FOLDER, WRITES_FOLDER]), {}),
    "a new reader of another's folder": (facts(db("db:/data, /srv/db:/x:ro"), [DB, WRITES_FOLDER]), COPIED),
    "a last copy that is the newest": (
        facts(containers=[STOPPED], journal=COPIED_LAST, flota_volumes={"s_db": True}),
        COPIED,
    ),
    "a drained node whose data can move": (facts(has_other_nodes=True, node=DRAINED), COPIED),
    "a stopped container without a service": (facts(containers=[DB, container("old", is_running=False)]), COPIED),
}
REFUSED = {
    'mount "db-data:/data"': facts(db("/data"), IN_ANONYMOUS),
    "/data is an anonymous volume with 4KiB": facts(db(""), IN_ANONYMOUS),
    "/data is the volume s_db": facts(db("/srv/db:/data"), [DB]),
    "is /srv/db in Docker, but /home/db in the files": facts(db("/home/db:/data"), IN_FOLDER),
    "would receive both": facts(db("db:/data"), [DB, replace(IN_ANONYMOUS[0], id="2")]),
    "without a template": facts(db("db:/data", "db: {name: 'db-{{.Task.Slot}}'}"), [DB]),
    "has the driver rexray": facts(docker_volumes=with_volume(driver="rexray")),
    "the driver_opts that it has in Docker": facts(docker_volumes=with_volume(options=NFS)),
    "writes to volume s_db: docker stop cron-job-1": facts(containers=other(mounted("s_db"))),
    "cron-job-1 is not part": facts(containers=other(DockerMount(f"{path_of('s_db')}/base", "/base"))),
    "flota already has a stack s": facts(is_deployed=True),
    "volume s_db already has data": facts(flota_volumes={"s_db": True}),
    "tar -cT /dev/null | flota volume import --replace s_db -": facts(flota_volumes={"s_db": True}),
    "Docker gets: flota stack hand-back s": facts(flota_volumes={"s_db": True}, journal=Journal(Phase.DONE, COPIED)),
    "already has data": facts(shared_volumes=COPIED, flota_volumes={"s_db": True}),
    "writes to /srv/db: docker stop cron-job-1": facts(db("db:/data, /srv/db:/x"), [DB, WRITES_FOLDER]),
    "and writes to /srv/db": facts(
        db("/srv/db:/data"), [container("db", DockerMount("/srv/db", "/data", writes=False)), WRITES_FOLDER]
    ),
    "To run on it, deploy without --take-over": facts(
        containers=[], docker_volumes=with_volume(), journal=COPIED_LAST, flota_volumes={"s_db": True}
    ),
    "docker update --restart no s-db-1 && docker stop s-db-1;": facts(
        containers=[DB], journal=COPIED_LAST, flota_volumes={"s_db": True}, is_deployed=True
    ),
    "which takes no tasks": facts(db("/srv/db:/data"), IN_FOLDER, has_other_nodes=True, node=DRAINED),
    "if the data has moved since, deploy without --take-over": facts(
        db("db:/data").replace("image:", "scale: 2, image:"),
        [STOPPED],
        journal=COPIED_LAST,
        flota_volumes={"s_db": True},
        is_deployed=True,
        has_other_nodes=True,
        node=DRAINED,
    ),
    "s-debug-1 runs, but no service": facts(containers=[DB, container("debug")]),
    "was not part of the interrupted": facts(
        containers=[replace(DB, is_running=False)], journal=Journal(Phase.DEPLOYING), is_deployed=True
    ),
}
WARNED = {
    "cron-job-1 also mounts volume s_db": facts(containers=other(mounted("s_db", writes=False))),
    "network front also connects cron-job-1": facts(
        containers=[replace(DB, networks=("front",)), container("job", project="cron", networks=("front",))]
    ),
    "started with /s/override.yml": facts(
        containers=[replace(DB, compose_files=("/s/c.yml", "/s/override.yml"))], compose_files={"/s/c.yml"}
    ),
    'fails without restart: "no"': facts(
        containers=[DB, replace(APP, is_running=False, has_completed=True, restart="no")]
    ),
    "pins db to this node": facts(db("/srv/db:/data"), IN_FOLDER, has_other_nodes=True),
    "set deploy.replicas: 2": facts(containers=[DB, APP, replace(APP, id="2")]),
    "cron-job-1 of another project publishes port 80/tcp": facts(
        FILE.replace("image: app", "image: app, ports: ['80:8000']"), other(ports=((80, "tcp"), (81, "tcp")))
    ),
    "Docker may have run the project": facts(
        containers=[replace(STOPPED, started_at="later")],
        journal=COPIED_LAST,
        flota_volumes={"s_db": True},
        is_deployed=True,
    ),
    "variable URL of service app uses the container name s-db-1": facts(
        FILE.replace("image: app", "image: app, environment: {URL: 'pg://me:pw@s-db-1:5432'}")
    ),
    "/s/nginx.conf uses the container name s_app_2": facts(texts={"/s/nginx.conf": "proxy_pass http://s_app_2;"}),
}


@pytest.mark.parametrize("name", ACCEPTED)
def test_accepted(name):
    given, copies = ACCEPTED[name]
    plan = make_plan(given)
    assert (plan.refusals, plan.data.copies) == ([], copies)


@pytest.mark.parametrize("text", REFUSED)
def test_refused(text):
    [refusal] = make_plan(REFUSED[text]).refusals
    assert text in refusal


@pytest.mark.parametrize("text", WARNED)
def test_warned(text):
    [warning] = make_plan(WARNED[text]).warnings
    assert text in warning
    assert "pw" not in warning


def test_replicas_in_the_files_and_an_untouched_last_copy_cause_no_warning():
    scaled = facts(FILE.replace("image: app", "image: app, scale: 2"), [DB, APP, replace(APP, id="2")])
    continued = facts(containers=[STOPPED], journal=COPIED_LAST, flota_volumes={"s_db": True}, is_deployed=True)
    assert make_plan(scaled).warnings == make_plan(continued).warnings == []


@pytest.mark.parametrize(
    ("service", "volume", "is_pinned"),
    [
        ("volumes: [/srv/db:/data]", {}, True),
        ("volumes: [{type: bind, source: /srv/db, target: /d, bind: {create_host_path: true}}]", {}, True),
        ("volumes: [db:/data]", {"driver_opts": {"type": "none", "o": "bind", "device": "/srv/db"}}, True),
        ("volumes: [db:/data], scale: 2", {}, True),
        ("volumes: [db:/data]", {}, False),
        ("volumes: [db:/data]", {"driver_opts": NFS}, False),
        ("volumes: [/srv/db:/data:ro, /srv/empty:/empty]", {}, False),
        ("volumes: [/srv/db:/data], deploy: {mode: global}", {}, False),
        ("volumes: [/srv/db:/data], deploy: {placement: {constraints: [node.hostname==other]}}", {}, False),
    ],
)
def test_a_service_that_could_start_without_its_data_is_pinned(service, volume, is_pinned):
    given = facts(f"services: {{db: {{image: postgres, {service}}}}}\nvolumes: {{db: {volume}}}", [DB, WRITES_FOLDER])
    assert not make_plan(given).pinned
    assert bool(make_plan(replace(given, has_other_nodes=True)).pinned) == is_pinned


@pytest.mark.parametrize(
    ("deployed", "has_left", "expected"),
    [
        # The kill came before the service was created, or before its pin was needed.
        (None, False, ["node.id==old"]),
        ([], False, ["node.id==old"]),
        # It was moved by a drain, or by a constraint.
        ([], True, []),
        (["node.hostname==new"], False, ["node.hostname==new"]),
        # It was brought back.
        (["node.id==old"], True, ["node.id==old"]),
    ],
)
def test_a_resumed_take_over_does_not_bring_a_moved_service_back(deployed, has_left, expected):
    given = facts(
        db("/srv/db:/data"), [replace(IN_FOLDER[0], is_running=False)], node=Node(id="old"), has_other_nodes=True
    )
    given.journal, given.is_deployed = Journal(Phase.DEPLOYING), True
    given.deployed_constraints = {} if deployed is None else {"s_db": deployed}
    given.placed_elsewhere = {"s_db"} if has_left else set()
    plan = make_plan(given)
    constrain_services(plan)
    assert (plan.refusals, given.stack.services[0].task.placement.constraints) == ([], expected)


@pytest.mark.parametrize(
    ("label", "files", "refusal"),
    [("", "/c.yml", "it knows these files as: shop"), ("s", "/c.yml", ""), ("", "/other.yml", "")],
)
def test_a_volume_with_a_fixed_name_does_not_hide_a_mistyped_project(label, files, refusal):
    given = facts(containers=[container("db", project="shop", compose_files=(files,))], compose_files={"/c.yml"})
    found = unknown_project(make_plan(replace(given, docker_volumes=with_volume(project=label))))
    assert found.rpartition("; ")[2] == refusal
    assert unknown_project(make_plan(given)).startswith("Docker has no Compose project s")


def test_names_that_resolve_cause_no_warning():
    text = FILE.replace("image: postgres", "image: postgres, container_name: s-db-1")
    assert make_plan(facts(text, texts={"/s/conf": "s-db-1 news-app-1 s-app-1x s_app"})).warnings == []


@pytest.mark.parametrize(("writable", "is_folder", "refusals"), [(True, True, 1), (True, False, 0), (False, True, 0)])
def test_a_written_folder_is_not_shipped(writable, is_folder, refusals):
    given = facts(db("/srv/db:/data"), IN_FOLDER, sizes={"/srv/db": Size(1, True, is_folder)})
    shipped = Mount(type=Mount.TYPE_IMAGE, source="files", target="/data", image_writable=writable)
    given.stack.services[0].task.container.mounts[0].CopyFrom(shipped)
    assert len(make_plan(given).refusals) == refusals


@pytest.mark.parametrize(
    ("port", "is_refused"), [("5432:5432", True), ("8080:5432", False), ("127.0.0.1:5432:5432", False)]
)
def test_a_port_that_the_firewall_would_close_is_refused(port, is_refused):
    node = Node(description={"closed_ports": [{"firewall": "ufw", "first": 23, "last": 8079}]})
    text = FILE.replace("image: postgres", f"image: postgres, ports: ['{port}']")
    refusals = make_plan(facts(text, node=node)).refusals
    assert ["ufw allow 5432/tcp" in refusal for refusal in refusals] == [True] * is_refused
    node.description.closed_ports[0].only_ip_version = 6
    assert not make_plan(facts(text, node=node)).refusals


def test_a_few_bytes_outside_the_mounts_are_not_listed():
    assert make_plan(facts(containers=[replace(APP, written_bytes=2), DB])).lost == ["the containers' logs"]


def test_an_empty_volume_that_stays_behind_comes_with_the_line_that_carries_it():
    app = replace(APP, mounts=(mounted("a" * 64),))
    assert 'first mount "app-data:/data"' in make_plan(facts(containers=[app, DB], sizes={})).lost[0]


def test_the_plan_names_every_object():
    text = FILE.replace("image: app", "image: app, ports: ['80:8000'], volumes: ['/srv/up:/up'], networks: [front]")
    app = replace(APP, mounts=(DockerMount("/srv/up", "/up"),), ports=((80, "tcp"), (81, "udp")), written_bytes=1024)
    given = facts(text + "networks: {front: {external: true}}", [app, DB])
    given.images = {"s_db": DockerImage("1", 1 << 20, "sha256:2"), "s_app": DockerImage("3", 2 << 20)}
    given.docker_volumes["s_old"] = DockerVolume("s_old", "/old", project="s")
    assert [" ".join(line.split()) for line in plan_lines(make_plan(given))] == [
        "Taking over the Compose project s:",
        "container s-db-1 is stopped, and replaced by service s_db",
        "container s-app-1 is stopped, and replaced by service s_app",
        "image postgres 1MiB, pulled in the version that Docker has",
        "image app 2MiB, loaded from Docker",
        "volume s_db 4KiB, copied from Docker",
        "bind /srv/up 4KiB, used in place; it does not move to other nodes",
        "port 80/tcp leads to port 8000 of app",
        "port 81/udp of s-app-1 closes: the files do not publish it",
        "network front is created as an overlay network",
        "Not carried over:",
        "volume s_old (0B), which no service of the files mounts",
        "1KiB that s-app-1 has written outside its mounts",
        "the containers' logs",
        "Expected downtime: under 1 s, plus the time that the containers take to stop and start.",
    ]


def test_a_container_of_an_image_that_compose_built_is_not_part_of_the_project():
    inspected = {
        "Id": "1",
        "Name": "/by-hand",
        "Image": "sha256:1",
        "Config": {"Image": "s-app", "Labels": {PROJECT: "s", "com.docker.compose.service": "app"}},
        "State": {"Running": True, "Status": "running", "StartedAt": ""},
        "HostConfig": {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}},
        "NetworkSettings": {"Ports": {"80/tcp": None}},
    }
    assert (Container.of(inspected).project, Container.of(inspected).restart) == ("", "on-failure:3")
    inspected["Config"]["Labels"]["com.docker.compose.oneoff"] = "False"
    assert Container.of(inspected).project == "s"


@pytest.mark.parametrize(("others", "folders"), [([], ["/srv/db"]), ([WRITES_FOLDER], [])])
def test_a_folder_counts_as_taken_over_unless_another_project_writes_to_it_already(others, folders):
    assert make_plan(facts(db("/srv/db:/data"), [*IN_FOLDER, *others])).used_in_place == folders


def test_a_journal_is_stored_and_excludes_a_second_command(tmp_path):
    journals = Journals(str(tmp_path))
    journal = Journal(Phase.DONE, COPIED, [], [FormerState("1", "db", "always", True, "now")])
    with journals.locked("s"):
        assert journals.read("s") is None
        journals.write("s", journal)
        with pytest.raises(CommandFailed, match="another command"), journals.locked("s"):
            pass
    assert journals.read("s") == journal
    assert (journals.volumes_of_others("s"), journals.volumes_of_others("t")) == ({}, COPIED)


def test_a_journal_that_cannot_be_written_is_one_clear_line(tmp_path):
    with pytest.raises(CommandFailed, match=r"cannot write .*s\.json: No such file"):
        Journals(str(tmp_path)).write("s", Journal())


@pytest.mark.parametrize("text", ["{}", '{"phase": "other", "containers": []}', '{"phase": "done", "containers": [1]}'])
def test_an_incomplete_journal_is_refused(tmp_path, text):
    (tmp_path / "take-overs").mkdir()
    (tmp_path / "take-overs/s.json").write_text(text)
    with pytest.raises(CommandFailed, match="damaged"):
        Journals(str(tmp_path)).read("s")


def test_a_folder_has_files_unless_a_complete_walk_finds_none(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    assert not measure(str(tmp_path)).has_files
    assert measure(str(tmp_path), seconds=-1).has_files
    (tmp_path / "a/b/file").write_bytes(b"x" * 10000)
    assert measure(str(tmp_path)).has_files
    assert measure(str(tmp_path)).bytes >= 10000
