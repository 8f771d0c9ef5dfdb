"""Round-trip tests for every row of the settings tables: flag, Compose file, export and Docker's API.

The fields are listed from the messages' descriptors, so a field without a row fails here too. A new row needs no change
in this file, unless it takes a new kind of value (EXAMPLES) or is valid only together with other flags (PREREQUISITES).
"""

import copy
import shlex
from pathlib import Path

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from flota.cli.commands.dashboard import change_dashboard, dashboard
from flota.cli.commands.service_update import update
from flota.cli.commands.swarm_update import update as swarm_update
from flota.cli.output.pretty_service import pretty_service
from flota.cli.service.flags import changed_spec
from flota.cli.service.scalars import apply_settings, read_settings
from flota.specs.docker_api.docker_json import read_host_config, shown_host_config
from flota.specs.errors import SpecError
from flota.specs.rules.service import check_service
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.settings.service import ACCUMULATING, SERVICE_SETTINGS
from flota.specs.settings.swarm import SWARM_SETTINGS
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ClusterSpec, ServiceSpec
from tests.unit.specs.round_trips import (
    CREDENTIALS,
    check_api,
    check_compose_file,
    created,
    has_parts,
    is_map,
    over_the_wire,
    through_api,
    values,
    words,
)

MOUNTS = "task.container.mounts"
ROUTE = "--route a.example.com"
SCHEDULED = "--mode replicated-job --schedule @daily"
# Example values. A setting is looked up by its flag, then its syntax, then its flag's type. A setting with a fixed set
# of words is tested with all of them.
EXAMPLES = {
    "ADDRESS": ["10.0.0.9"], "COMMAND": ["a 'b c'"], "COPIES": ["3"], "COUNT": ["3"], "CPUS": ["1.5"],
    "DURATION": ["7s"], "DURATION|never": ["7s", "never"], "FILE": ["file.json"], "FILENAME": ["file.json"],
    "FLOAT": ["0.25"], "INTEGER": ["7"], "KEY=VALUE": ["net.a=1"], "MODE": ["0750"], "NUMBER": ["1.5"], "PATH": ["/x"],
    "PERCENT": ["12.5%"], "PORT": ["8443"], "SIGNAL": ["SIGINT"], "SIZE": ["64m"], "STEPS": ["10%:2m,50%"],
    "--health-http": ["8080/up", "80"], "--health-tcp": ["5432"], "--wait-for-ports": ["none", "80", "80,53/udp"],
    "signed": ["-7"], "size or unlimited": ["64m", "-1"], "swappiness": ["0", "7"],
    "--allow-from": ["s_db:5432", "monitoring_*"],
    "--backup": [
        "to=nas,path=/data,schedule=@daily,time-zone=Europe/Madrid,keep-last=1,keep-hourly=2,keep-daily=3,"
        "keep-weekly=4,keep-monthly=5,keep-yearly=6,before=a,after=b,pause=3s,verify=@weekly,verify-command=c",
        "to=nas,live",
    ],
    "--cap-add": ["NET_ADMIN"], "--cap-drop": ["CHOWN"], "--catch-up": ["7m"],
    "--config": ["source=c,target=/c,uid=1,gid=2,mode=0400"], "--constraint": ["node.role==manager"],
    "--depends-on": ["s_db:healthy"], "--device": ["/dev/fuse:/dev/other:r"], "--follow-image-every": ["7m"],
    "--generic-resource": ["fpga=2"], "--gpus": ["2", "all"], "--host": ["db:10.0.0.9"], "--log-driver": ["local"],
    "--log-opt": ["max-size=1m"], "--mode": ["global", "replicated-job", "global-job"],
    "--mount": ["type=tmpfs,target=/t"], "--name": ["s_other"],
    "--network": ["name=back,alias=a,ip=10.0.0.9,driver-opt=stable-address=true"],
    "--oidc-group": ["ops=operator:shop"],
    "--placement-pref": ["spread=node.labels.zone"],
    "--publish": [
        "published=53,target=54,protocol=udp,mode=host,host-ip=10.0.0.9",
        "published=81,target=82,interface=eth1,proxy-protocol=v2,allow=10.0.5.0/24,allow=fd00::1",
    ],
    "--require-signature": ["registry.test=file.json"],
    "--route": [
        "a.example.com/p,port=81,protocol=h2c,strip-path,plain,compress,cookie=c,timeout=7s,allow=10.0.0.0/8,"
        "max-body=1m,max-requests=5,burst=9,request-header=A:b,response-header=C:d,error-page=e,users=u,"
        "user=a:$2y$05$" + "a" * 53,
        "a.example.com,auth=http://s_db/check,auth-header=X-User,sign-in=https://id.example.com/",
        "a.example.com/p,rewrite=/q", "a.example.com,redirect=b.example.com", "@auth",
    ],
    "--secret": ["source=s,target=t,uid=1,gid=2,mode=0400"], "--sleep-after": ["7m"], "--schedule": ["0 3 * * *"],
    "--time-zone": ["Europe/Madrid"], "--ulimit": ["nofile=7:8"], "--update-parallelism": ["0", "7"],
    "--update-deadline": ["0s", "7m"], "--restart-delay": ["0s", "7s"],
    "on-loss": ["wait", "empty", "copy,copies=2"], "every": ["1m"], "lease": ["30s"], "pause": ["2s"],
    "source": ["other"], "volume-driver": ["local"],
    "volume-opt": ["type=nfs"], "volume-subpath": ["a/b"], "image-subpath": ["a/b"], "type": ["volume"],
}  # fmt: skip
# The other flags that a setting needs to be valid, by prefix of its field.
PREREQUISITES = {
    "autoscale": f"{ROUTE} --reserve-cpu 1 --replicas-max 9 --target-cpu 50%",
    "backups": "--mount source=data,target=/data",
    "canary": f"{ROUTE} --canary 5%",
    "release": "--release-command migrate",
    "replicated_job": "--mode replicated-job --replicas 9",
    "routes.": ROUTE,
    "schedule": SCHEDULED,
    "sleep_after": ROUTE,
    "task.resources.memory_swap": "--limit-memory 32m",
    "dashboard.sign_on": "--route admin.example.com",
}
# The rest of a valid --mount, by prefix of the mount's field.
MOUNT_PREREQUISITES = {
    "bind": "type=bind,source=/etc,target=/t,readonly",
    "image": "type=image,source=busybox,target=/t",
    "tmpfs": "type=tmpfs,target=/t",
    "volume_cop": "source=data,target=/t,copies=2",
    # An export defines a volume, with its driver, only if the volume belongs to the stack.
    "volume_driver": "source=s_data,target=/t,volume-label=com.docker.stack.namespace=s",
    "": "source=data,target=/t",
}
ANY_VALUE = {
    FieldDescriptor.TYPE_STRING: "7",
    FieldDescriptor.TYPE_BYTES: b"7",
    FieldDescriptor.TYPE_BOOL: True,
    FieldDescriptor.TYPE_MESSAGE: {},
}


def with_flags(settings):
    return pytest.mark.parametrize("setting", [one for one in settings if one.flag], ids=lambda one: one.name)


@pytest.fixture(autouse=True)
def folder_with_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("file.json").write_text('{"defaultAction": "SCMP_ACT_ALLOW"}')


def examples(setting):
    """The values to try; None stands for a switch."""
    if setting.long_flag in EXAMPLES:
        return EXAMPLES[setting.long_flag]
    if not setting.value:
        return [None]
    return setting.choices or EXAMPLES.get(setting.syntax) or EXAMPLES.get(setting.value, ["x"])


def prerequisites(setting, table=PREREQUISITES):
    return next((flags for start, flags in table.items() if setting.field.startswith(start)), "")


def all_paths(descriptor, prefix="", parents=()):
    for field in descriptor.fields:
        if has_parts(field) and field.message_type not in parents:
            yield from all_paths(field.message_type, f"{prefix}{field.name}.", (*parents, descriptor))
        else:
            yield prefix + field.name


def is_within(path, field):
    return f"{path}.".startswith(f"{field}.")


# --- flags ------------------------------------------------------------------------------------------------------------


def updated(spec, *argv):
    return changed_spec(spec, update.make_context("update", [*argv, "s_web"]).params, {})


def service_specs(setting):
    """Return the specs for the setting's examples. Assert that create and update agree and the flag has an effect."""
    before = shlex.split(prerequisites(setting))
    is_list = setting.repeated and setting not in ACCUMULATING
    base, specs = created(*before), []
    for example in examples(setting):
        made = []
        if setting.command != "service update":
            made.append(created(*before, *words(setting.long_flag, example)))
        if setting.command != "service create":
            made.append(updated(copy.deepcopy(base), *words(setting.long_flag + "-add" * is_list, example)))
        assert values(made[0]) == values(made[-1])
        specs.append(made[0])
    assert_effect(setting, specs, base, setting.field)
    return specs


def mount_specs(setting):
    before = prerequisites(setting, MOUNT_PREREQUISITES)
    specs = [created("--mount", ",".join([before, *words(setting.flag, example)])) for example in examples(setting)]
    base = created("--mount", before if setting.field != "type" else "type=tmpfs,target=/t")
    assert_effect(setting, specs, base, f"{MOUNTS}.{setting.field}")
    return specs


def swarm_specs(setting):
    def changed(*argv):
        spec = ClusterSpec()
        if setting.command == "dashboard":
            with dashboard.make_context("dashboard", [*shlex.split(prerequisites(setting)), *argv]) as context:
                texts = {name: one.read() for name, one in context.params.items() if hasattr(one, "read")}
                change_dashboard(spec.dashboard, context.params | texts)
        else:
            with swarm_update.make_context("update", list(argv)) as context:
                apply_settings(spec, read_settings(SWARM_SETTINGS, context.params))
        return spec

    specs = [changed(*words(setting.long_flag, example)) for example in examples(setting)]
    assert_effect(setting, specs, ClusterSpec(), setting.field)
    return specs


def assert_effect(setting, specs, base, field):
    changed = {path for spec in specs for path, _ in values(spec) ^ values(base)}
    # `mode` is a oneof, which is not part of its fields' paths.
    assert changed if setting.field == "mode" else any(is_within(path, field) for path in changed)


# --- round trips ------------------------------------------------------------------------------------------------------


def has_key(tree, key):
    first, _, rest = key.partition(".")
    return first in tree and (not rest or has_key(tree[first], rest))


def pretty(spec):
    return "\n".join(pretty_service(Service(spec=spec), {}))


@with_flags(SERVICE_SETTINGS)
def test_a_setting_of_services_survives_flag_file_export_and_api(setting):
    specs = service_specs(setting)
    trees = [check_compose_file(spec) for spec in specs]
    assert not setting.key or any(has_key(tree, setting.key) for tree in trees)
    assert not setting.label or any(f"{setting.label.rpartition('/')[2]}:" in pretty(spec) for spec in specs)
    for spec in specs:
        check_api(spec)
        if setting.host_config:
            again = ServiceSpec()
            read_host_config(over_the_wire(shown_host_config(spec)), again)
            assert getattr(*setting.place(again)) == getattr(*setting.place(spec))


@with_flags(MOUNT_SETTINGS)
def test_a_setting_of_mounts_survives_flag_file_export_and_api(setting):
    specs = mount_specs(setting)
    trees = [check_compose_file(spec)["volumes"][0] for spec in specs]
    assert not setting.key or any(has_key(tree, setting.key) for tree in trees)
    assert not setting.label or any(f"{setting.label}:" in pretty(spec) for spec in specs)
    for spec in specs:
        check_api(spec)


@with_flags(SWARM_SETTINGS)
def test_a_setting_of_the_swarm_survives_flag_and_api(setting):
    for spec in swarm_specs(setting):
        check_api(spec)


# --- completeness -----------------------------------------------------------------------------------------------------


def paths_without_flag(root):
    rows = [(one.field, one) for one in (SWARM_SETTINGS if root is ClusterSpec else SERVICE_SETTINGS)]
    rows += [(f"{MOUNTS}.{one.field}", one) for one in MOUNT_SETTINGS]
    return [path for path in all_paths(root.DESCRIPTOR) if any(is_within(path, f) for f, one in rows if not one.flag)]


@pytest.mark.slow
def test_every_field_has_a_flag_or_a_row_that_documents_its_source():
    services = [spec for one in SERVICE_SETTINGS if one.flag for spec in service_specs(one)]
    services += [spec for one in MOUNT_SETTINGS if one.flag for spec in mount_specs(one)]
    swarms = [spec for one in SWARM_SETTINGS if one.flag for spec in swarm_specs(one)]
    for root, specs in ((ServiceSpec, services), (ClusterSpec, swarms)):
        by_flag = {path for spec in specs for path, _ in values(spec)}
        assert set(all_paths(root.DESCRIPTOR)) - by_flag - set(paths_without_flag(root)) == set()
    assert all(one.help for one in (*SERVICE_SETTINGS, *MOUNT_SETTINGS, *SWARM_SETTINGS) if not one.flag)


def any_value(field):
    if is_map(field):
        return dict([map(any_value, field.message_type.fields)])
    value = 1 if field.enum_type else ANY_VALUE.get(field.type, 7)
    return [value] if field.is_repeated else value


def with_value(spec, path):
    """`spec` with some value in the field at `path`."""
    *parents, name = path.split(".")
    message = spec
    for parent in parents:
        message = getattr(message, parent)
        message = message if isinstance(message, Message) else message.add()
    field = message.DESCRIPTOR.fields_by_name[name]
    message.MergeFrom(type(message)(**{name: any_value(field)}))
    return spec


@pytest.mark.parametrize("root", [ServiceSpec, ClusterSpec])
def test_a_field_without_a_flag_survives_the_api_unless_it_is_a_credential_or_managers_refuse_it(root):
    for path in {*paths_without_flag(root), *(set(CREDENTIALS) & set(all_paths(root.DESCRIPTOR)))}:
        spec = with_value(created() if root is ServiceSpec else root(), path)
        survives = path in dict(values(through_api(spec)))
        if path in CREDENTIALS:
            assert not survives, path
        elif not survives:
            with pytest.raises(SpecError):
                check_service(spec)


@pytest.mark.parametrize("settings", [SERVICE_SETTINGS, MOUNT_SETTINGS, SWARM_SETTINGS])
def test_no_two_rows_share_a_name(settings):
    for column in ("flag", "key", "label", "host_config"):
        names = [getattr(one, column) for one in settings if getattr(one, column)]
        assert len(set(names)) == len(names)
