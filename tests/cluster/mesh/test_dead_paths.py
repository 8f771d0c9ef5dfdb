"""A firewall cuts a node's tunnel, while the node still reaches the manager."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.labs import lab_up
from tests.cluster.mesh import web
from tests.cluster.waiting import wait_until

_DROP = "chain input { type filter hook input priority 0; udp dport 51822 drop; }"


@pytest.mark.timeout(300)
def test_new_tasks_behind_a_dead_path_get_no_requests_and_the_update_names_the_path():
    with lab_up(1, 1) as lab:
        m1, w1 = lab.nodes["m1"], lab.nodes["w1"]

        def answering(port):
            try:
                return {web.ask(m1.address, port)[0] for _ in range(8)}
            except OSError:
                return None

        def update(version):
            return m1.exec(["flota", "service", "update", "-q", "--env-add", f"V={version}", "web"]).stderr

        spread = ("-q", "--mode", "global", "--hostname", "{{.Node.Hostname}}", "--update-monitor", "1s")
        m1.flota(
            "service",
            "create",
            *spread,
            "--name",
            "web",
            "-p",
            "8080:80",
            "--update-order",
            "start-first",
            *web.PROGRAM,
        )
        # Only the replica on w1 ignores pings.
        filtering = f"[ $HOSTNAME = m1 ] || echo 1 > /proc/sys/net/ipv4/icmp_echo_ignore_all || exit; {web.SERVER}"
        own = ("--name", "filtering", "-p", "8081:80", "--privileged", "busybox:latest", "sh", "-c", filtering)
        m1.flota("service", "create", *spread, *own)
        assert "is lost" not in update(1)
        wait_until(lambda: answering(8080) == answering(8081) == {"m1", "w1"}, "all replicas answer")

        w1.exec(["nft", f"table inet own {{ {_DROP}; }}"])
        wait_until(lambda: "is lost" in m1.exec(["flota", "status"], check=False).stdout, "the path is known", 120)
        with ThreadPoolExecutor() as pool:
            updating = pool.submit(update, 2)
            while not updating.done():
                assert answering(8080) == {"m1"}
        assert "traffic between the nodes m1 and w1 is lost" in updating.result()
        assert answering(8080) == {"m1"}

        w1.exec(["nft", "delete table inet own"])
        wait_until(lambda: answering(8080) == answering(8081) == {"m1", "w1"}, "all replicas answer again")
