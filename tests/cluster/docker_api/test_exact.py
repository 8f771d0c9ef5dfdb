"""`docker run`, `ps`, `rm` and the prune commands do exactly what is requested, and nothing more."""

import io
import json
import tarfile
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from docker.errors import APIError, NotFound
from docker.types import DeviceRequest

from flota.lab import Lab
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("gateway")]


@pytest.fixture
def clean(client: Any) -> Iterator[Any]:
    """The client. All containers and volumes are removed after the test."""
    yield client
    for each in client.containers.list(all=True):
        with suppress(APIError):
            each.remove(force=True, v=True)
    for volume in client.volumes.list():
        volume.remove(force=True)


def _names(things: list[Any]) -> set[str]:
    return {thing.name for thing in things}


def test_list_and_prune_filters_match_exactly(clean: Any) -> None:
    made = [
        clean.containers.create("busybox", ["true"], name=f"c{number}", labels={"n": str(number)}) for number in "123"
    ]

    def found(**filters: str) -> set[str]:
        return _names(clean.containers.list(all=True, filters=filters))

    assert found(before="c2") == {"c1"}
    assert found(since=made[1].id) == {"c3"}
    assert found(name="^c[13]$") == {"c1", "c3"}
    assert found(ancestor="busybox") == {"c1", "c2", "c3"}
    assert found(ancestor="busy") == found(publish="80") == found(isolation="hyperv") == set()
    with pytest.raises(APIError, match="No such container"):
        found(before="c4")
    with pytest.raises(APIError, match="invalid filter 'colour'"):
        found(colour="red")
    assert not clean.containers.prune({"until": "24h"})["ContainersDeleted"]
    assert len(clean.containers.prune({"label!": ["n=1"]})["ContainersDeleted"]) == 2
    assert found() == {"c1"}

    child = made[0].commit("child")
    clean.containers.create("child", ["true"], name="of-child")
    assert found(ancestor="busybox") == {"c1", "of-child"}
    assert found(ancestor="child") == {"of-child"}
    assert {tag for image in clean.images.list(filters={"since": "busybox"}) for tag in image.tags} == {"child:latest"}
    clean.containers.get("of-child").remove()
    made[0].remove()
    clean.images.prune({"dangling": False, "until": "1h"})
    clean.images.prune({"dangling": False, "label!": "nothing", "label": "nothing"})
    assert clean.images.get("child").id == child.id
    clean.images.remove("child")

    network = clean.networks.create("young")
    clean.networks.prune({"until": "24h"})
    assert [one.name for one in clean.networks.list(names=["^young$"])] == ["young"]
    network.remove()


def test_anonymous_volumes_outlive_their_container(clean: Any) -> None:
    first = clean.containers.create("busybox", ["true"], name="first")
    first.commit("keeping", changes=["VOLUME /data"])
    command = ["sh", "-c", "echo kept >/data/state"]
    first.remove()
    for version in ("old", "new"):
        made = clean.containers.create("keeping", command, name=version, volumes=["/more"])
        made.start()
        made.wait()
    old = clean.containers.get("old")
    [mount] = [each for each in old.attrs["Mounts"] if each["Destination"] == "/data"]
    assert mount["Name"] in mount["Source"]
    assert clean.volumes.get(mount["Name"]).attrs["Mountpoint"] == mount["Source"]
    old.remove()
    carried = clean.containers.run("busybox", ["cat", "/d/state"], volumes=[f"{mount['Name']}:/d"], remove=True)
    assert carried == b"kept\n"
    assert clean.volumes.get(mount["Name"]), "a container that names it does not take it along"

    new = clean.containers.get("new")
    names = {each["Name"] for each in new.attrs["Mounts"]}
    assert len(names) == 2
    new.remove(v=True)
    assert not names & _names(clean.volumes.list())
    before = _names(clean.volumes.list())
    clean.containers.run("keeping", ["true"], remove=True, detach=True)
    wait_until(lambda: _names(clean.volumes.list()) == before, "what --rm removes goes with its volumes")
    with pytest.raises(NotFound):
        clean.containers.get("old")
    clean.images.remove("keeping")


def test_volumes_of_a_created_container_are_in_use_and_accept_copied_files(clean: Any) -> None:
    """`docker create`, `docker cp`, `docker start` fills a volume."""
    clean.volumes.create("kept")
    made = clean.containers.create("busybox", ["cat", "/d/file", "/new/file"], volumes=["kept:/d", "fresh:/new"])
    assert not clean.api.prune_volumes({"all": ["true"]})["VolumesDeleted"]
    with pytest.raises(APIError, match="volume is in use") as refused:
        clean.volumes.get("kept").remove()
    assert refused.value.status_code == 409
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        entry = tarfile.TarInfo("file")
        entry.size = 3
        archive.addfile(entry, io.BytesIO(b"in\n"))
    for path in ("/d", "/new"):
        assert made.put_archive(path, content.getvalue())
    made.start()
    made.wait()
    assert made.logs() == b"in\nin\n"
    parts, _ = made.get_archive("/d/file")
    with tarfile.open(fileobj=io.BytesIO(b"".join(parts))) as archive:
        assert archive.getnames() == ["file"]
    made.remove(v=True)
    assert _names(clean.volumes.list()) >= {"kept", "fresh"}, "they have names"


def test_a_container_shares_the_network_and_the_volumes_of_another(clean: Any) -> None:
    web = clean.containers.run("busybox", ["sleep", "1d"], detach=True, name="web", volumes=["data:/data", "/more"])
    web.exec_run(["touch", "/data/one", "/more/two"])
    web.reload()
    address = web.attrs["NetworkSettings"]["Networks"]["bridge"]["IPAddress"]
    poll = ["sh", "-c", "hostname; ip -o -4 addr show eth0 | grep -o 172[0-9.]*; ls /data /more | grep ."]
    said = clean.containers.run("busybox", poll, remove=True, network_mode="container:web", volumes_from=["web:ro"])
    assert said.decode().split() == [web.id[:12], address, "/data:", "one", "/more:", "two"]
    assert len(clean.volumes.list()) == 2, "what --rm removes takes nothing of the other along"
    beside = clean.containers.create("busybox", ["true"], network_mode=f"container:{web.id[:12]}")
    assert beside.attrs["HostConfig"]["NetworkMode"] == f"container:{web.id}"
    web.stop(timeout=0)
    with pytest.raises(APIError, match="cannot join network namespace of a non running container"):
        beside.start()


def test_run_options_take_effect(clean: Any) -> None:
    def said(command: list[str], **options: Any) -> str:
        return clean.containers.run("busybox", command, remove=True, **options).decode().strip()

    hosts = ["cat", "/etc/hosts"]
    line = said(hosts, extra_hosts={"host.docker.internal": "host-gateway"}).splitlines()[-1]
    assert line.startswith("169.254."), "where the node answers"
    reached = said(["ping", "-c1", "-W5", "node"], extra_hosts={"node": "host-gateway"})
    assert "1 packets received" in reached
    assert said(["hostname", "-f"], hostname="web", domainname="example.com") == "web.example.com"
    mounted = said(["grep", " /run ", "/proc/mounts"], tmpfs={"/run": "exec,uid=1000,size=1m"})
    assert "noexec" not in mounted
    assert "uid=1000" in mounted
    assert said(["id", "-G"], user="1000:1000", group_add=["7"]) == "1000 7"
    made = clean.containers.create("busybox", ["true"], name="one")
    made.commit("entered", changes=['ENTRYPOINT ["echo", "entered"]'])
    shown = clean.containers.create("entered", ["id", "-u"], entrypoint=[""], name="bare")
    assert (shown.attrs["Config"]["Entrypoint"], shown.attrs["Config"]["Cmd"]) == (None, ["id", "-u"])
    shown.start()
    shown.wait()
    assert shown.logs() == b"0\n"
    for container in (made, shown):
        container.remove()
    clean.images.remove("entered")


def test_exec_and_attach_return_only_the_requested_streams(clean: Any) -> None:
    both = ["sh", "-c", "echo out; echo err >&2"]
    busy = clean.containers.run("busybox", ["sh", "-c", "echo out; echo err >&2; sleep 1d"], detach=True, name="busy")
    assert busy.exec_run(both, stderr=False).output == b"out\n"
    assert busy.exec_run(both, stdout=False).output == b"err\n"
    assert busy.exec_run(both, demux=True).output == (b"out\n", b"err\n")
    wait_until(lambda: len(busy.logs().splitlines()) == 2, "both lines are in the log")
    assert busy.attach(logs=True, stream=False, stderr=False) == b"out\n"
    attached = busy.attach(logs=True, stream=True, demux=True)
    assert {next(attached) for _ in range(2)} == {(None, b"err\n"), (b"out\n", None)}
    attached.close()
    # The exec is created with a TTY, but started by a request that expects multiplexed frames.
    api = clean.api
    made = api.exec_create(busy.id, ["echo", "framed"], tty=True)
    assert api.exec_start(made, demux=True) == (b"framed\r\n", None)
    busy.remove(force=True)

    ended = clean.containers.run("busybox", both, detach=True, name="ended")
    ended.wait()
    assert sorted(ended.attach(logs=True, stream=False).splitlines()) == [b"err", b"out"], "and then the end"
    again = clean.containers.run(
        "busybox", ["sh", "-c", "exit 3"], detach=True, name="again", restart_policy={"Name": "always"}
    )
    assert again.wait(timeout=60)["StatusCode"] == 3, "at its first exit, not when it restarts no more"


def test_a_service_is_published_only_on_the_requested_host_ip(clean: Any, swarm: Lab) -> None:
    node = swarm.nodes["m1"]
    for mode, number in (("ingress", 8101), ("host", 8102)):
        port = f"target=80,published={number},mode={mode},host-ip=127.0.0.1"
        web = ("sh", "-c", "mkdir /w; echo it is me >/w/index.html; exec httpd -f -h /w")
        node.flota("service", "create", "--detach", "--name", f"web-{mode}", "--publish", port, "busybox", *web)

        def got(address: str, number: int = number) -> str:
            fetch = (
                f"import urllib.request as u; print(u.urlopen('http://{address}:{number}/', timeout=5).read().decode())"
            )
            return node.exec(["python3", "-c", fetch], check=False).stdout.strip()

        wait_until(lambda got=got: got("127.0.0.1") == "it is me", f"{mode} answers at 127.0.0.1")
        assert got(node.address) == "", f"{mode} does not answer elsewhere"


def test_bridge_options_take_effect(clean: Any) -> None:
    options = {
        "com.docker.network.bridge.host_binding_ipv4": "127.0.0.1",
        "com.docker.network.bridge.enable_icc": "false",
    }
    network = clean.networks.create("apart", options=options)
    command = ["sh", "-c", "mkdir /w; exec httpd -f -h /w"]
    one = clean.containers.run("busybox", command, detach=True, name="one", network="apart", ports={"80/tcp": 8111})
    one.reload()
    assert one.attrs["NetworkSettings"]["Ports"]["80/tcp"] == [{"HostIp": "127.0.0.1", "HostPort": "8111"}]
    address = one.attrs["NetworkSettings"]["Networks"]["apart"]["IPAddress"]
    gateway = one.attrs["NetworkSettings"]["Networks"]["apart"]["Gateway"]
    ping = ["sh", "-c", f"ping -c1 -W5 {gateway} >/dev/null && ! ping -c1 -W1 {address} >/dev/null && echo apart"]
    assert clean.containers.run("busybox", ping, network="apart", remove=True) == b"apart\n"
    one.remove(force=True)
    network.remove()
    with pytest.raises(APIError, match=r"bridge\.name"):
        clean.networks.create("named", options={"com.docker.network.bridge.name": "br-x"})


def test_port_ranges_allocate_free_ports_and_image_events_are_emitted(clean: Any) -> None:
    begun = int(time.time())
    for name, port in (("one", "8120"), ("two", "8121")):
        each = clean.containers.run("busybox", ["sleep", "1d"], detach=True, name=name, ports={"80/tcp": "8120-8121"})
        each.reload()
        assert [one["HostPort"] for one in each.attrs["NetworkSettings"]["Ports"]["80/tcp"]] == [port]
        assert each.attrs["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"] == "8120-8121"
    with pytest.raises(APIError, match="port is already allocated"):
        clean.containers.run("busybox", ["sleep", "1d"], detach=True, ports={"80/tcp": "8120-8121"})

    clean.images.get("busybox").tag("told", "1")
    clean.images.remove("told:1")
    clean.volumes.create("told")
    events = clean.events(since=begun, until=int(time.time()) + 1, filters={"type": ["image", "volume"]}, decode=True)
    assert [(one["Type"], one["Action"]) for one in events] == [
        ("image", "tag"), ("image", "untag"), ("volume", "create"),
    ]  # fmt: skip


def test_gpus_are_allocated_from_cdi_specs(clean: Any, swarm: Lab) -> None:
    """`/dev/zero` serves as the GPU."""
    node = swarm.nodes["m1"]
    edits = {"deviceNodes": [{"path": "/dev/gpu0", "hostPath": "/dev/zero"}], "env": ["GPU=here"]}
    described = {"cdiVersion": "0.6.0", "kind": "example.com/gpu", "devices": [{"name": "0", "containerEdits": edits}]}
    poll = ["sh", "-c", "head -c 3 /dev/gpu0 | wc -c; echo $GPU"]
    with pytest.raises(APIError, match="could not select device driver"):
        clean.containers.run("busybox", poll, device_requests=[DeviceRequest(count=-1, capabilities=[["gpu"]])])
    file = node.run_directory / "cdi/example.json"
    file.parent.mkdir()
    file.write_text(json.dumps(described))
    try:
        wait_until(lambda: "example.com/gpu=0" in node.flota("node", "inspect", "self"), "the node offers it")
        asked = [DeviceRequest(count=-1, capabilities=[["gpu"]])]
        assert clean.containers.run("busybox", poll, device_requests=asked, remove=True) == b"3\nhere\n"
        created = ("service", "create", "--detach", "--restart-condition", "none", "--gpus")
        node.flota(*created, "all", "--name", "one", "busybox", "sh", "-c", f"{poll[2]}; sleep 1000")
        wait_until(lambda: "here" in node.flota("service", "logs", "--raw", "one"), "it has the device")
        node.flota(*created, "1", "--name", "two", "busybox", "true")
        words = "asked for are 1 gpu"
        wait_until(lambda: words in node.flota("service", "explain", "two"), "the second one waits")
    finally:
        file.unlink()


def test_a_privileged_container_has_the_devices_of_its_node(clean: Any) -> None:
    command = ["sh", "-c", 'ls /dev | wc -l; grep -c " /sys sysfs ro" /proc/mounts; true']
    usual, privileged = (
        clean.containers.run("busybox", command, remove=True, privileged=privileged).split()
        for privileged in (False, True)
    )
    assert int(privileged[0]) > int(usual[0])
    assert (usual[1], privileged[1]) == (b"1", b"0")


def test_a_config_is_replaced_in_a_running_container(clean: Any, swarm: Lab) -> None:
    flota = swarm.nodes["m1"].flota
    for name, content in (("page-1", b"first"), ("page-2", b"second, and longer than the room there was" * 5000)):
        clean.configs.create(name=name, data=content)
    script = "trap 'head -c 6 /page; echo' HUP; head -c 6 /page; echo; while :; do sleep 0.1; done"
    created = ("service", "create", "--detach", "--name", "pages", "--on-config-change", "signal")
    flota(*created, "--config", "source=page-1,target=/page", "busybox", "sh", "-c", script)
    wait_until(lambda: flota("service", "logs", "--raw", "pages").split() == ["first"], "it runs")
    [container] = clean.containers.list(filters={"label": "com.docker.swarm.service.name=pages"})
    flota("service", "update", "--config-rm", "page-1", "--config-add", "source=page-2,target=/page", "pages")
    wait_until(lambda: flota("service", "logs", "--raw", "pages").split() == ["first", "second"], "it was told")
    assert clean.containers.get(container.id).status == "running", "the same container"
    clean.services.get("pages").remove()
    for name in ("page-1", "page-2"):
        wait_until(lambda name=name: removed(clean.configs.get(name)), "no task needs it")


def removed(thing: Any) -> bool:
    try:
        thing.remove()
    except APIError:
        return False
    return True


def test_an_image_can_be_mounted(clean: Any, swarm: Lab) -> None:
    made = clean.containers.run("busybox", ["sh", "-c", "mkdir /site; echo page >/site/index"], detach=True)
    made.wait()
    made.commit("site", "1")
    made.remove()
    poll = ["sh", "-c", "cat /www/index; touch /www/new 2>&1 | grep -o Read-only"]
    mount = {"Type": "image", "Source": "site:1", "Target": "/www", "ImageOptions": {"Subpath": "site"}}
    host = clean.api.create_host_config() | {"Mounts": [mount]}
    container = clean.containers.get(clean.api.create_container("busybox", poll, host_config=host)["Id"])
    container.start()
    container.wait()
    assert container.logs() == b"page\nRead-only\n"
    with pytest.raises(APIError, match="is used by task"):
        clean.images.remove("site:1")
    container.remove()
    flota = swarm.nodes["m1"].flota
    created = ("service", "create", "--detach", "--name", "site", "--mount", "type=image,source=site:1,target=/www")
    flota(*created, "busybox", "sh", "-c", "cat /www/site/index; sleep 1000")
    wait_until(lambda: flota("service", "logs", "--raw", "site").split() == ["page"], "a task sees it, too")
    clean.services.get("site").remove()
    wait_until(lambda: removed(clean.images.get("site:1")), "the image goes when no container needs it")


def test_a_port_can_be_published_on_one_interface(clean: Any, swarm: Lab) -> None:
    node = swarm.nodes["m1"]
    interface = node.exec(["ip", "-o", "addr", "show", "to", node.address]).stdout.split()[1]
    serve = ("busybox", "sh", "-c", "echo inside >/index.html; exec httpd -f -p 80 -h /")

    def page(address: str, port: int) -> str:
        return node.exec(["curl", "-s", "-m", "5", f"http://{address}:{port}/"], check=False).stdout.strip()

    for port, mode in ((8091, "ingress"), (8092, "host")):
        published = f"interface={interface},published={port},target=80,mode={mode}"
        node.flota("service", "create", "--detach", "--name", f"on-{mode}", "--publish", published, *serve)
        wait_until(lambda port=port: page(node.address, port) == "inside", f"the interface answers in mode {mode}")
        assert page("127.0.0.1", port) == ""
