"""The plan of a hand-back: where the data goes, what is refused, and what is named."""

import copy
import shlex
from dataclasses import replace

import pytest

from flota.admin.take_over.containers import DockerMount, DockerVolume
from flota.admin.take_over.facts import Pass, Size
from flota.admin.take_over.guard import MISSING_NETWORK
from flota.admin.take_over.hand_back.facts import Disk, Facts, RemoteBind
from flota.admin.take_over.hand_back.plan import Side, make_plan, not_running
from flota.admin.take_over.hand_back.plan_text import ending_lines, plan_lines
from flota.admin.take_over.hand_back.survey import real_paths
from flota.admin.take_over.journal import FormerState, Journal, Journals, Phase
from flota.specs.access.ownership import STACK
from flota.specs.volumes.volume_labels import DATA_FOLDER
from flota.stacks.additions import apply_additions
from flota.v1.objects_pb2 import Network, Node, Service, Task
from flota.v1.types_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Volume
from tests.unit.admin.take_over.projects import ANONYMOUS, DB, container
from tests.unit.admin.take_over.recordings import FILE, project, recorded
from tests.unit.stacks.helpers import stack


def path_of(volume):
    return f"/docker/volumes/{volume}/_data"


def mounted(volume, target="/data"):
    return DockerMount(path_of(volume), target, volume)


def services_with(mounts):
    declared = "{db: {}, new: {}, unused: {}, share: {driver_opts: {type: nfs, device: ':/x', o: addr=192.0.2.1}}}"
    text = f"services: {{db: {{image: postgres, volumes: [{mounts}]}}}}\nvolumes: {declared}"
    return [Service(spec=spec) for spec in stack(text).services]


STOPPED = replace(DB, is_running=False, restart="no", started_at="then", mounts=(mounted("s_db"),))
FORMER = FormerState(DB.id, DB.name, "always", True, "then")
SERVICES = services_with("db:/data")
WAY_ON = "docker compose -p s down --remove-orphans && flota stack hand-back --yes s && docker compose -p s up -d"


def node(state=NODE_STATE_READY, **volume):
    return Node(
        id="2", description={"hostname": "w1", "volumes": [{"name": "s_db", **volume}]}, status={"state": state}
    )


def plan(**fields):
    facts = Facts("s", journal_of(path_of("s_db")), [STOPPED], services=SERVICES, nodes=[node()], docker_root="/docker")
    facts.images = {"postgres": {"Id": "1"}, "redis": {"Id": "2"}}
    return make_plan(replace(facts, **fields), None)


def test_the_plan_names_the_node_that_has_the_volume_by_now():
    made = plan()
    assert (made.refusals, made.warnings) == ([], [])
    assert "is copied from w1 to /docker/volumes/s_db/_data" in "\n".join(plan_lines(made))


@pytest.mark.parametrize(
    ("fields", "refusal"),
    [
        ({"nodes": [node(NODE_STATE_DOWN)]}, "on node w1, which is not ready"),
        ({"nodes": [node(is_copy=True)]}, "flota has no volume s_db"),
        ({"nodes": [node(storage_fault="is missing")]}, "on node w1 is missing"),
        ({"docker_volumes": {"s_db": DockerVolume("s_db", path_of("s_db"), "plugin")}}, "is a mount point"),
        ({"mount_points": [path_of("s_db")]}, "is a mount point"),
        ({"containers": [STOPPED, container("job", mounted("s_db"), project="cron")]}, "docker stop cron-job-1"),
        ({"containers": [replace(STOPPED, started_at="later")]}, "Docker has run s-db-1"),
        ({"containers": [], "services": []}, "Docker may have run the project"),
    ],
)
def test_what_is_known_to_fail_or_to_lose_data_is_refused(fields, refusal):
    [found] = plan(**fields).refusals
    assert refusal in found


@pytest.mark.parametrize(
    "fields",
    [
        # The user has freed Docker's space.
        {"containers": []},
        # The user has then run docker compose create.
        {"containers": [replace(STOPPED, id="new", started_at="0001-01-01T00:00:00Z")], "services": []},
        # The user has removed the stack.
        {"services": []},
    ],
)
def test_flotas_data_is_the_newest_while_docker_has_not_run(fields):
    assert not plan(**fields).refusals


def test_the_volumes_that_end_with_their_tasks_are_warnings():
    text = "services: {db: {image: redis, volumes: ['db:/data', /notes], tmpfs: /tmp}}\nvolumes: {db: {}}"
    services = [Service(spec=spec) for spec in stack(text).services]
    dump, notes = plan(services=services, image_volumes={"s_db": ["/data/", "/dump", "/tmp"]}).warnings
    assert "anonymous volume at /dump" in dump
    assert "anonymous volume at /notes" in notes


@pytest.mark.parametrize("hidden", [[], [{"target": "/data", "image_path": "/data/rows"}]])
def test_a_volume_of_the_image_that_is_part_of_a_mount_is_a_refusal(hidden):
    [service] = services_with("db:/data")
    status = {"container": {"container_id": "1", "hidden_volumes": hidden}}
    task = Task(service_annotations=service.spec.annotations, merges_image_volumes=True, status=status)
    made = plan(services=[service], tasks=[task], image_volumes={service.spec.annotations.name: ["/data/rows"]})
    assert any("also mount the directory rows of" in refusal for refusal in made.refusals) == (not hidden)


@pytest.mark.parametrize(
    ("image", "difference"),
    [
        ("postgres@sha256:own", ""),
        ("postgres@sha256:served", ""),
        ("postgres@sha256:newer", "has another version"),
        ("other:2@sha256:newer", "but other:2 in flota"),
    ],
)
def test_an_image_that_has_changed_since_is_a_warning(image, difference):
    [service] = services_with("db:/data")
    service.spec.task.container.image = image
    old = replace(STOPPED, image_name="postgres", image_id="sha256:own")
    images = {old.image_id: {"RepoDigests": ["postgres@sha256:served"]}}
    warnings = plan(services=[service], containers=[old], images=images).warnings
    assert [difference in warning for warning in warnings[:1]] == ([True] if difference else [])


@pytest.mark.parametrize("image", [None, {"Id": "1"}])
def test_an_image_of_a_removed_stack_that_docker_lacks_is_a_warning(image):
    journal = replace(plan().facts.journal, docker_images=["postgres"])
    warnings = plan(journal=journal, containers=[], services=[], images={"postgres": image}).warnings
    assert ["no longer has the image postgres" in warning for warning in warnings] == ([] if image else [True])


@pytest.mark.parametrize(
    ("now", "has_failed"),
    [
        (DB, False),
        (replace(STOPPED, has_completed=True), False),
        (STOPPED, True),
        (replace(DB, is_restarting=True), True),
    ],
)
def test_a_container_that_fails_after_its_start_is_named(now, has_failed):
    assert not_running(plan(containers=[now]).facts) == ([DB.name] if has_failed else [])


@pytest.mark.parametrize(
    ("phase", "services", "data", "is_copied"),
    [
        (Phase.DONE, SERVICES, None, True),
        (Phase.DONE, SERVICES, Side.DOCKER, False),
        # After a kill in the last copy, the user has deployed the stack, and removed it again.
        (Phase.STOPPING, [], None, False),
    ],
)
def test_only_the_removal_of_a_volume_that_was_copied_is_advised(phase, services, data, is_copied):
    facts = replace(plan().facts, services=services)
    facts.journal.phase = phase
    ending = " ".join(ending_lines(make_plan(facts, data)))
    assert ("volume rm s_db" in ending, "may hold data that Docker lacks" in ending) == (is_copied, not is_copied)


@pytest.mark.parametrize(("services", "data"), [([], Side.FLOTA), ([], None), (SERVICES, Side.FLOTA)])
def test_a_choice_of_data_that_has_no_effect_is_a_warning(services, data):
    facts = replace(plan().facts, services=services)
    facts.journal.phase = Phase.STOPPING
    is_warned = any("--data flota copies nothing" in warning for warning in make_plan(facts, data).warnings)
    assert is_warned == (data is Side.FLOTA and not services)


def test_a_journal_of_0_8_0_is_handed_back(tmp_path):
    (tmp_path / "take-overs").mkdir()
    (tmp_path / "take-overs/s.json").write_text(
        '{"phase": "done", "volumes": {"s_db": "/docker/volumes/s_db/_data"}, "used": [], "containers": [{'
        '"id": "s-db-1", "name": "s-db-1", "restart": "always", "was_running": true, "started_at": "then"}], '
        '"docker_volumes": ["s_db"], "docker_images": ["postgres"]}'
    )
    made = plan(journal=Journals(str(tmp_path)).read("s"))
    assert (made.copies, made.refusals) == ({path_of("s_db"): "s_db"}, [])


def volumes(*names, **fields):
    """The facts about volumes of w1 that have files."""
    holder = node()
    del holder.description.volumes[:]
    holder.description.volumes.extend(Volume(name=name, labels={STACK: "s"}) for name in names)
    return {"nodes": [holder], "sizes": dict.fromkeys(names, Size(2048, has_files=True))} | fields


def journal_of(directory, **fields):
    return Journal(Phase.DONE, {"s_db": directory}, containers=[FORMER], **fields)


@pytest.mark.parametrize(
    ("mounts", "conflict"),
    [
        ("db:/data", ""),
        # Both versions find the same data.
        ("db:/var/lib/db", ""),
        ("new:/data", "flota serves volume s_new at /data, but container s-db-1 has volume s_db there"),
        ("db:/data, new:/files", "volume s_new at /files, but container s-db-1 has nothing there"),
        ("db:/data, unused:/files", ""),
        ("/srv/db:/data", "flota serves /srv/db at /data"),
        ("db:/data, /srv/db:/files", "flota serves /srv/db at /files"),
        ("db:/data, /srv/empty:/files", ""),
        ("{type: volume, source: db, target: /data, volume: {subpath: v2}}", "flota serves volume s_db at /data"),
        ("share:/data", "flota serves volume s_share at /data"),
    ],
)
def test_a_container_that_would_start_on_other_data_is_refused(mounts, conflict):
    facts = volumes("s_db", "s_new", services=services_with(mounts))
    facts["sizes"]["/srv/db"] = Size(1, has_files=True)
    refusals = plan(**facts).refusals
    assert [conflict in refusal and refusal.endswith(WAY_ON) for refusal in refusals] == ([True] if conflict else [])
    assert plan(**facts, containers=[]).refusals == []


@pytest.mark.parametrize(("target", "is_refused"), [("served", False), ("other", True)])
def test_a_bind_mount_is_the_same_through_a_symbolic_link(tmp_path, target, is_refused):
    served, link = tmp_path / "served", tmp_path / "link"
    link.symlink_to(target)
    old = replace(STOPPED, mounts=(*STOPPED.mounts, DockerMount(str(link), "/files")))
    facts = plan(containers=[old], services=services_with(f"db:/data, {served}:/files")).facts
    facts.real_paths = real_paths(facts)
    assert bool(make_plan(facts, None).refusals) == is_refused


@pytest.mark.parametrize(
    ("origin", "mounts", "directories"),
    [
        (path_of("s_db"), "db:/data", {path_of("s_db"): "s_db"}),
        (path_of(ANONYMOUS), "db:/data", {path_of("s_db"): "s_db"}),
        # Both the present files and the former ones find the data.
        ("/srv/db", "db:/data", {path_of("s_db"): "s_db", "/srv/db": "s_db"}),
        (path_of("s_db"), "new:/data", {path_of("s_db"): "s_db", path_of("s_new"): "s_new"}),
    ],
)
def test_without_containers_the_data_goes_where_compose_will_mount_it(origin, mounts, directories):
    made = plan(**volumes("s_db", "s_new"), journal=journal_of(origin), services=services_with(mounts), containers=[])
    assert (made.copies, made.refusals, made.warnings) == (directories, [], [])


def test_a_data_folder_returns_only_to_its_folder():
    [service] = services_with("db:/data")
    service.spec.task.container.mounts[0].volume_labels[DATA_FOLDER] = "./db"
    made = plan(journal=journal_of("/srv/db"), services=[service], containers=[])
    assert (made.copies, made.warnings) == ({"/srv/db": "s_db"}, [])


def test_an_abandoned_volume_that_the_user_has_removed_is_not_needed():
    made = plan(**volumes("s_new"), services=services_with("new:/data"), containers=[])
    assert (made.copies, made.refusals) == ({path_of("s_new"): "s_new"}, [])


def test_the_volumes_of_a_removed_stack_are_not_left_behind():
    facts = volumes("s_db", "s_new", "s_db.replaced-20270101-120000-abcd", services=[])
    [refusal] = plan(**facts).refusals
    assert refusal.startswith("the removed stack has left volume s_new, which no container mounts. To go on")
    assert plan(**facts, containers=[]).volumes == ["s_db", "s_new"]


def test_an_interrupted_hand_back_continues_with_the_mounts_of_the_removed_stack():
    returns = {path_of("other"): "other", path_of("s_db"): "s_db"}
    journal = journal_of(path_of("s_db"), is_returning=True, returns=returns)
    assert plan(**volumes("s_db", "other"), journal=journal, services=[], containers=[]).copies == returns


@pytest.mark.parametrize("is_returned", [False, True])
def test_a_volume_that_another_hand_back_has_returned_keeps_dockers_data(is_returned):
    containers = [replace(STOPPED, mounts=(mounted("s_db"), mounted("s_new", "/files")))]
    facts = volumes("s_db", "s_new", services=services_with("db:/data, new:/files"), containers=containers)
    made = plan(**facts, returned_volumes=["s_new"] * is_returned)
    assert ("s_new" in made.volumes, bool(made.warnings), made.refusals) == (not is_returned, is_returned, [])


@pytest.mark.parametrize("is_one_missing", [False, True])
def test_a_volume_that_the_present_files_would_not_mount_is_named_and_kept(is_one_missing):
    journal = journal_of("/srv/db")
    journal.containers += [replace(FORMER, id="gone", name="s-app-1")] * is_one_missing
    made = plan(journal=journal, containers=[replace(STOPPED, mounts=(DockerMount("/srv/db", "/data"),))])
    [text] = made.refusals if is_one_missing else made.warnings
    assert "Docker knows volume s_db only as /srv/db" in text
    assert "volume rm" not in " ".join(ending_lines(made))


@pytest.mark.parametrize(
    ("disks", "fits"),
    [
        ([Disk(1, 3000), Disk(1, 3000)], False),
        ([Disk(1, 3000), Disk(2, 3000)], True),
        ([Disk(1, 3000, staged_bytes=2048), Disk(1, 3000)], True),
    ],
)
def test_the_copies_on_one_disk_must_fit_together(disks, fits):
    facts = volumes("s_db", "s_new", services=services_with("db:/data, new:/files"), containers=[])
    refusals = plan(**facts, disks=dict(zip([path_of("s_db"), path_of("s_new")], disks, strict=True))).refusals
    assert ["s_db, s_new needs 4KiB" in refusal for refusal in refusals] == ([] if fits else [True])


@pytest.mark.parametrize(
    ("network", "in_docker", "is_lost"),
    [("s_default", ["1", "s_default"], False), ("s_default", ["2", "s_default"], True), ("bridge", [], False)],
)
def test_a_containers_network_is_found_by_its_id(network, in_docker, is_lost):
    inspected = {"NetworkSettings": {"Networks": {network: {"NetworkID": "1"}, MISSING_NETWORK: {"NetworkID": ""}}}}
    made = plan(containers=[replace(STOPPED, inspected=inspected)], services=[], docker_networks=in_docker)
    assert [refusal.endswith(WAY_ON) for refusal in made.refusals] == [True] * is_lost
    on_dockers_data = make_plan(made.facts, Side.DOCKER)
    assert (on_dockers_data.refusals, on_dockers_data.needs_recreation) == ([], is_lost)
    assert ("--force-recreate" in " ".join(on_dockers_data.warnings)) == is_lost


@pytest.mark.parametrize(
    ("fields", "command"),
    [
        ({"images": {}}, "docker pull postgres"),
        ({"images": {}, "local_images": ["postgres"]}, "flota image save postgres | docker load"),
        ({"networks": {"s_default": Network(spec={"annotations": {"name": "lan"}})}}, "docker network create lan"),
    ],
)
def test_what_compose_would_lack_is_refused_only_if_compose_is_needed(fields, command):
    [refusal] = plan(**fields, containers=[]).refusals
    assert refusal.endswith(f": {command} && flota stack hand-back --yes s && docker compose -p s up -d")
    assert not plan(**fields).refusals
    [refusal] = plan(**fields, **volumes("s_db", "s_new"), services=services_with("new:/data")).refusals
    assert refusal.endswith(f": {command} && {WAY_ON}")


def test_another_version_under_the_same_tag_is_a_warning():
    [service] = services_with("db:/data")
    service.spec.task.container.image = "postgres@sha256:newer"
    made = plan(services=[service], containers=[])
    assert made.warnings == ["Docker has another version of postgres than flota runs: docker pull postgres"]
    assert not made.refusals


def changes_after(service, text=FILE):
    """Return the warnings for a recorded container under the guard, while flota runs its service as in `text`."""
    given = project(service, text)
    apply_additions(given.stack, {})
    [spec] = (spec for spec in given.stack.services if spec.annotations.name == f"s_{service}")
    [old] = given.containers
    inspected = copy.deepcopy(old.inspected)
    inspected["HostConfig"]["RestartPolicy"] = {"Name": "no", "MaximumRetryCount": 0}
    inspected["NetworkSettings"]["Networks"][MISSING_NETWORK] = {}
    guarded = replace(old, name=f"{old.name}.taken-over", is_running=False, inspected=inspected)
    journal = Journal(Phase.DONE, containers=[FormerState(old.id, old.name, old.restart, True, old.started_at)])
    images = {old.image_id: recorded()["image"]}
    networks = list(old.network_ids.values())
    made = plan(
        journal=journal, containers=[guarded], services=[Service(spec=spec)], images=images, docker_networks=networks
    )
    return made.warnings


@pytest.mark.parametrize("service", ["plain", "full", "host"])
def test_an_unchanged_service_has_no_differences(service):
    assert changes_after(service) == []


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ("TOKEN: hunter2", "TOKEN: hunter3", "the variables differ: TOKEN (with another value)"),
        ("8443:", "9443:", "ports differ: 8443:443/tcp (only in Docker); 9443:443/tcp (only in flota)"),
        ("cpus: 0.5", "cpus: 2", "the CPU limit is 0.5 in Docker, but 2 in flota"),
    ],
)
def test_a_setting_that_has_changed_since_is_named(old, new, text):
    difference, advice = changes_after("full", FILE.replace(old, new))
    assert difference.endswith(text)
    assert advice.endswith(WAY_ON)


def test_services_that_were_added_or_retired_are_named():
    made = plan(services=[Service(spec=spec) for spec in stack("services: {worker: {image: app}}").services])
    assert made.warnings[:2] == [
        "service s_worker was added: Docker has no container for it",
        "service db was retired, but Docker starts its container s-db-1",
    ]


@pytest.mark.parametrize(
    ("node_id", "others", "text"),
    [
        ("2", "", "about 3 s for the last copy"),
        ("1", "", "whole copy of volume s_db (2KiB), with no first pass: it is on node w1"),
        ("2", "t_backup", "with no first pass: service t_backup goes on using it"),
    ],
)
def test_the_plan_states_the_downtime(node_id, others, text):
    mounts = SERVICES[0].spec.task.container.mounts
    other = Service(spec={"annotations": {"name": others}, "task": {"container": {"mounts": mounts}}})
    facts = volumes("s_db", node_id=node_id, local_volumes={"s_db": Volume()}, passes={"s_db": Pass(1, 3.0)})
    made = plan(**facts, services=[*SERVICES, other] if others else SERVICES)
    assert text in list(plan_lines(made))[-1]
    assert ("volume rm" in " ".join(ending_lines(made))) == (not others)


def test_the_volume_that_the_tasks_use_is_copied_and_not_a_leftover_of_this_node():
    here = Node(id="1", description={"volumes": [{"name": "s_db"}]}, status={"state": NODE_STATE_READY})
    task = Task(node_id="2", spec=SERVICES[0].spec.task)
    made = plan(nodes=[here, node()], node_id="1", local_volumes={"s_db": Volume()}, tasks=[task])
    assert (list(made.without_first_pass), made.facts.node_to_export_from("s_db")) == (["s_db"], "2")


@pytest.mark.parametrize(
    ("outdated_bytes", "containers", "way_on"),
    [
        (2048, [STOPPED], WAY_ON.replace("&& flota", "&& docker volume rm s_db && flota")),
        (100, [STOPPED], "enlarge that disk, and then run flota stack hand-back --yes s"),
        (100, [], ": flota stack hand-back --yes s && docker compose -p s up -d"),
        # Docker's volume may have the newer data, or another project's.
        (2048, [replace(STOPPED, started_at="later")], "and then run flota stack hand-back --yes s"),
        (2048, [STOPPED, replace(STOPPED, id="2", project="cron")], "and then run flota stack hand-back --yes s"),
    ],
)
def test_a_shortage_of_space_offers_to_remove_only_outdated_volumes(outdated_bytes, containers, way_on):
    disks = {path_of("s_db"): Disk(1, 1000, outdated_bytes=outdated_bytes)}
    assert plan(**volumes("s_db"), disks=disks, containers=containers).refusals[0].endswith(way_on)


@pytest.mark.parametrize(
    ("destination", "newer_file", "ending"),
    [
        ("root@w1", "/srv/up/a", "hand-back root@w1:/srv/up/ /srv/up/"),
        ("root@w1", "/srv/up", "hand-back root@w1:/srv/up /srv/up"),
        ("ann@w1:2222", "/srv/up/a", "'--rsh=ssh -p 2222' '--rsync-path=sudo rsync' --dry-run ann@w1:/srv/up/"),
    ],
)
def test_a_bind_mount_with_newer_files_on_another_node_is_refused(destination, newer_file, ending):
    writer = node()
    writer.spec.annotations.labels["flota.ssh"] = destination
    services = services_with("db:/data, /srv/up:/up")
    assert not plan(services=services).refusals
    [refusal] = plan(services=services, remote_binds=[RemoteBind("/srv/up", writer, newer_file)]).refusals
    _, check, stop, copying, *rest = refusal.split(" && ")
    assert ("--dry-run" in check, stop, rest) == (True, "flota service stop s_db", WAY_ON.split(" && ")[1:])
    assert ending in f"{check} {copying}"


@pytest.mark.parametrize("holder", [node(NODE_STATE_DOWN), node(storage_fault="is missing")])
def test_dockers_volume_is_not_offered_for_removal_while_flotas_cannot_be_read(holder):
    disks = {path_of("s_db"): Disk(1, 1000, outdated_bytes=2048)}
    _, shortage = plan(**{**volumes("s_db"), "nodes": [holder]}, disks=disks).refusals
    assert "volume rm" not in shortage


@pytest.mark.parametrize(
    ("folder", "node_id", "flags"),
    [("db", "1", ["--exclude=/db"]), ("a b[1]", "1", [r"--exclude=/a b\[1]"]), ("db", "2", [])],
)
def test_the_copy_of_a_bind_mount_spares_what_another_node_writes_inside_it(folder, node_id, flags):
    writer = node()
    writer.status.address = "192.0.2.2"
    [inner] = services_with(f"'/srv/up/{folder}:/data'")
    tasks = [Task(node_id=node_id, spec=inner.spec.task)]
    binds = [RemoteBind("/srv/up", writer, "/srv/up/a")]
    [refusal] = plan(services=services_with("db:/data, /srv/up:/up"), tasks=tasks, remote_binds=binds).refusals
    copying = shlex.split(refusal.split(" && ")[3])
    assert [word for word in copying if word.startswith("--exclude")] == flags


@pytest.mark.parametrize(
    ("directory", "held"),
    [("1/volumes/0", True), ("1/volumes/0", False), ("volume:s_new", True), ("volume:s_db.rows-0123456789ab", True)],
)
def test_files_in_a_volume_of_the_image_are_a_refusal(directory, held):
    status = {"container": {"kept_volumes": {"/rows": directory}, "held_volumes": ["/rows"] * held}}
    task = Task(service_annotations=SERVICES[0].spec.annotations, inherited_volumes={}, status=status)
    task.spec.container.mounts.add(source="s_new")
    refusals = [one for one in plan(tasks=[task]).refusals if "volumes: [NAME:/rows]" in one]
    assert bool(refusals) == (held and directory != "volume:s_new")
