"""Files that were written for Docker keep their meaning, or get a finding."""

import json
import subprocess
from contextlib import nullcontext

import pytest

from flota.checkout.ignored_data import data_patterns
from flota.specs.findings import Finding, Severity
from flota.specs.volumes.volume_labels import SUBFOLDERS
from flota.stacks.additions import apply_additions
from flota.stacks.compose.confidential import Confidential
from flota.stacks.compose.dotenv import read_variables
from flota.stacks.compose.interpolation import unset_except
from flota.stacks.errors import ComposeError
from flota.stacks.orphaned_data import deployed_storage
from flota.stacks.translation.relative_mounts import translate_with_files
from flota.stacks.translation.to_compose import service_tree
from flota.templates import Template
from flota.terminal.stacks.shipping import LocalFolder
from flota.v1.following_pb2 import DeployedStorage
from flota.v1.objects_pb2 import Service
from tests.unit.stacks.helpers import project, stack, write


def web(keys):
    return f"services: {{web: {{image: x, {keys}}}}}"


def applied(translated):
    assert not apply_additions(translated, {})
    return translated.services[0]


def shipped(folder, mount, deploy="", storage=None):
    loaded = project(web(f"volumes: [{mount}], deploy: {{{deploy}}}") + "\nvolumes: {uploads: }", folder=str(folder))
    return translate_with_files(loaded, "s", str(folder), LocalFolder(str(folder)), storage)


def test_only_variables_that_docker_reads_differently_are_named(tmp_path):
    write(tmp_path, a__env='A=pa$$w0rd\nB="k3y"\nPLAIN=1\n', __env="C=dev\nD=dev\nSAME=1\nUNUSED=1\nSHELL=1\n")
    text = web("env_file: a.env, environment: ['X=${C:-prod}', D, 'Y=${SAME:-1}$SHELL']")
    dotenv, env_file = project(text, folder=str(tmp_path), environment={"SHELL": "2"}).warnings
    assert ".env sets C, D, but" in dotenv
    assert "interpreted in A, B, unlike" in env_file
    text = text.replace("a.env", "[{path: a.env, format: raw}]")
    assert not project(text, folder=str(tmp_path), environment={"SHELL": "2"}, env_files=["/dev/null"]).warnings


@pytest.mark.parametrize("value", ["x$Kq7v", "$Kq7v", "x$KQ7V", "x#$KQ7V", "x=$KQ7_V", "x${Kq7v", "x${Kq7v!}"])
@pytest.mark.parametrize("keys", ["env_file: a.env", "environment: ['PASS=%s']", "environment: {PASS: '%s'}"])
def test_a_cut_password_is_named_by_its_key(tmp_path, keys, value):
    write(tmp_path, a__env=f"PASS={value}")
    try:
        said = " ".join(project(web(keys.replace("%s", value)), folder=str(tmp_path)).warnings)
        assert "PASS is not set" in said
    except ComposeError as error:
        said = error.message
    assert "kq7v" not in said.lower().replace("_", "")


def test_no_name_from_an_encrypted_file_is_shown_and_one_that_was_allowed_stays_so():
    unset = {}
    read_variables(Confidential("A=${ONE}\nB=$ONE\nC=$TWO"), "a.env", {}, unset=unset)
    assert list(unset) == [f"in the value of {key}" for key in "ABC"]
    assert unset_except(unset, ["ONE"]) == ["in the value of C"]


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ("container_name: db", "db resolves to the service db, not to web"),
        ("container_name: web_", "not a valid DNS name"),
        ("links: ['db:web']", "web resolves to the service web, not to db"),
        ("links: ['db:store'], networks: [other]", "store does not resolve"),
        ("network_mode: host, networks: [other]", "host is ignored"),
    ],
)
def test_a_setting_that_cannot_work_is_left_out_with_a_warning(keys, warning):
    translated = stack(f"services: {{db: {{image: x}}, web: {{image: x, {keys}}}}}\nnetworks: {{other: }}")
    assert not translated.additions
    assert warning in translated.warnings[0]


@pytest.mark.parametrize(
    ("keys", "db_keys", "conflict"),
    [
        ("ports: ['8099:8098']", "", "8099:8098"),
        ("ports: ['127.0.0.1:80:80']", "", "port 80"),
        ("ports: ['80:80'], scale: 2", "", "replicas"),
        ("sysctls: [net.core.somaxconn=9]", "", "sysctl"),
        ("links: [db]", "", "web connects to db"),
        ("environment: [DB_HOST=db]", "", "web connects to db"),
        ("environment: [PGHOST=s_db]", "", "web connects to db"),
        ("command: 'run tasks.sql:5432'", "networks: {default: {aliases: [sql]}}", "web connects to db"),
        ("", "command: 'wget http://web/a'", "db connects to web"),
        ("environment: [DB_HOST=db], extra_hosts: ['db:127.0.0.1']", "", ""),
        ("ports: ['80:80', '81'], depends_on: [db], environment: [USER=db, 'URL=db://db:1234@localhost/db']", "", ""),
    ],
)
def test_a_contradicted_host_mode_applies_only_to_a_service_that_already_has_it(keys, db_keys, conflict):
    text = f"services: {{web: {{image: x, network_mode: host, {keys}}}, db: {{image: x, {db_keys}}}}}"
    on_host = Service(takes_additions=True, spec={"task": {"networks": [{"target": "host"}]}})
    for existing in ({}, {"s_web": on_host}):
        translated = stack(text)
        assert conflict in "".join(apply_additions(translated, existing))
        (spec,) = (spec for spec in translated.services if spec.annotations.name == "s_web")
        assert (spec.task.networks[0].target == "host") == bool(existing or not conflict)


def test_an_export_keeps_aliases_and_tmpfs_options():
    spec = applied(stack(web("container_name: www, tmpfs: [/a, '/b:exec,size=1m,mode=700,ro', /c]")))
    exported = json.dumps({"services": {"web": service_tree(spec, "s", {"s_default": "default"}, {})}})
    assert applied(stack(exported)).task == spec.task


def test_a_field_after_a_space_is_another_argument():
    template = Template('{{$x := "a"}}{{eq $x .Name}} {{eq (lower "B") .Name}} {{eq $.Name $x}} {{$ .Name}}')
    assert template.render({"Name": "a"}) == "true false true a"


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    ("mount", "data"),
    [
        ("./shop.db:/m", "shop.db"),
        ("./media:/m", "media/a.jpg"),
        ("./app:/m", "app/uploads/a.jpg"),
        ("./app:/m, ./app/uploads:/m/uploads", ""),
        ("./shop.db:/m:ro", ""),
        ("./app/.env:/m", ""),
    ],
)
def test_ignored_data_in_a_writable_mount_matters_only_for_tasks_side_by_side(tmp_path, mount, data):
    names = ("shop.db", "app/index.js", "app/uploads/a.jpg", "app/node_modules/a.js", "app/.env", "app/a.log")
    names += ("media/.htaccess", "media/.gitkeep", "media/a.jpg")
    write(tmp_path, __gitignore="*.db\n*.jpg\n*.log\nnode_modules\n.env", **dict.fromkeys(names, "x"))
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    assert not any("git ignores" in warning for warning in shipped(tmp_path, mount).warnings)
    deployed = DeployedStorage(services={"s_web": {"mounts": [{"target": "/m", "image_writable": True}]}})
    for translated in (
        shipped(tmp_path, mount, "update_config: {order: start-first}"),
        shipped(tmp_path, mount, "replicas: 2", deployed),
    ):
        found = [one.severity for one in map(Finding.of, translated.warnings) if f"git ignores {data}" in one]
        assert found == [Severity.WARNING] * bool(data)
    assert any("do not reach the next task" in one for one in translated.warnings) == (":ro" not in mount)
    with pytest.raises(ComposeError, match=f"git ignores {data}.*each replica") if data else nullcontext():
        shipped(tmp_path, mount, "replicas: 2")


@pytest.mark.needs("git")
def test_the_advised_volume_for_ignored_data_is_one_that_replicas_may_share(tmp_path):
    write(tmp_path, __gitignore="*.jpg", **dict.fromkeys(("app/index.js", "app/uploads/a.jpg"), "x"))
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    with pytest.raises(ComposeError) as refusal:
        shipped(tmp_path, "./app:/m", "replicas: 2")
    advised = str(refusal.value).split("`")[1]
    mounts = f"./app:/m, {{type: volume, source: uploads, target: /m/uploads, {advised}}}"
    (service,) = shipped(tmp_path, mounts, "replicas: 2").services
    assert [mount.source for mount in service.task.container.mounts if mount.volume_node_affinity] == ["s_uploads"]


@pytest.mark.needs("git")
@pytest.mark.parametrize(("target", "is_refused"), [("/m/uploads", False), ("/m/other", True), ("/uploads", True)])
def test_replicas_may_have_a_named_volume_where_the_ignored_data_is(tmp_path, target, is_refused):
    write(tmp_path, __gitignore="*.jpg", **dict.fromkeys(("app/index.js", "app/uploads/a.jpg"), "x"))
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    with pytest.raises(ComposeError, match="where the data is") if is_refused else nullcontext():
        shipped(tmp_path, f"./app:/m, uploads:{target}", "replicas: 2")


@pytest.mark.parametrize(
    ("file", "rules", "expected"),
    [
        (".gitignore", "/app/photos/*.jpg\r\n!app/a\n# app/b\nother/data\n*.so", ["app/photos/*.jpg"]),
        ("app/.gitignore", "*.so\nThumbs.db\n\ndb.sqlite3\n/uploads/", ["app/db.sqlite3", "app/uploads"]),
        ("app/photos/.gitignore", "*\n!.htaccess", ["app/photos/*"]),
        ("other/.gitignore", "*", []),
    ],
)
def test_the_ignore_rules_of_a_commit_show_its_data(tmp_path, file, rules, expected):
    write(tmp_path, **{file: rules})
    assert list(data_patterns([tmp_path / file], tmp_path / "app")) == [tmp_path / path for path in expected]


def test_a_data_folder_lists_its_subfolders(tmp_path):
    write(tmp_path, **{"storage/cache/views/.gitignore": "*", "storage/logs/.gitkeep": ""})
    (mount,) = applied(shipped(tmp_path, "./storage:/storage/")).task.container.mounts
    assert mount.volume_labels[SUBFOLDERS].split() == ["cache", "cache/views", "logs"]


def test_an_anonymous_volume_declares_its_files_disposable():
    findings = stack(web("volumes: [/app/node_modules, /data]")).warnings
    assert [finding.severity.name for finding in findings] == ["NOTE", "NOTE"]


@pytest.mark.parametrize(("image", "severity"), [("traefik:1.7", "HINT"), ("nginx", "WARNING")])
def test_labels_of_traefik_1_are_one_warning_unless_the_stack_runs_traefik(image, severity):
    app = "{image: x, labels: ['traefik.frontend.rule=Host:a.b', traefik.port=80]}"
    (finding,) = stack(f"services: {{app: {app}, proxy: {{image: '{image}', ports: ['80:80']}}}}").warnings
    assert finding.severity.name == severity


@pytest.mark.parametrize(
    ("proxy", "is_traefik"),
    [
        ("image: 'traefik:v3', ports: ['8080:80']", True),
        ("image: 'mirror:5000/library/traefik'", True),
        ("image: my-traefik, volumes: ['/var/run/docker.sock:/d']", True),
        ("image: traefik/whoami, ports: ['8080:80']", False),
        ("image: 'traefik:5000/app'", False),
    ],
)
def test_labels_are_meant_for_the_stacks_own_traefik_on_any_port(proxy, is_traefik):
    app = "image: x, labels: ['traefik.http.routers.r.rule=Host(`a.b`)']"
    assert stack(f"services: {{app: {{{app}}}, proxy: {{{proxy}}}}}").behind_traefik == ["s_app"] * is_traefik


@pytest.mark.parametrize(
    ("deploy", "written", "is_noted"),
    [
        ("update_config: {order: start-first}", "/m", False),
        ("update_config: {order: start-first}", "/other", True),
        ("replicas: 2", "/m", True),
    ],
)
def test_a_written_volume_reaches_the_next_task_of_a_single_replica(tmp_path, deploy, written, is_noted):
    write(tmp_path, **{"app/index.js": "x"})
    service = Service(spec={"annotations": {"name": "s_web"}}, implicit_volumes={written: "volume"})
    warnings = shipped(tmp_path, "./app:/m", deploy, deployed_storage("s", [service], [])).warnings
    assert any("do not reach the next task" in one for one in warnings) == is_noted
