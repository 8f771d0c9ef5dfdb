"""How stacks share a stock machine, under cgroup v2 and systemd. A check's docstring is its title."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager

from tests.vm.stock_checks import GROUP_OF, MIB, SERVER_PID, StockSwarm, same, until

TOPS = ("flota", "flota-stack-monitors")
SECONDS = 15
# A container idles until the file /orders/spin or /orders/read exists. Direct reads bypass the page cache.
LOAD = """while sleep 2; do
while [ -e /orders/spin ]; do :; done
while [ -e /orders/read ]; do dd if=/orders/$SLOT of=/dev/null bs=4M iflag=direct 2>/dev/null || exit; done
done"""
ORDERS = "/var/tmp/orders"
MANY = 4


def layout(swarm: StockSwarm) -> None:
    """A task and its monitor run in groups of their stack, whose weight and memory protection follow reservations."""
    node = swarm.worker
    task, monitor = GROUP_OF.format(SERVER_PID), GROUP_OF.format("$(pgrep -ox conmon)")
    groups = node.sh(f"dirname {task}; echo {monitor}").split()
    same("the groups of web and its monitor", groups, [f"/sys/fs/cgroup/{top}/stack-web" for top in TOPS])
    reserved = swarm.flota("service inspect --format {{.Spec.TaskTemplate.Resources.Reservations.NanoCPUs}} web")
    weight = 100 + (int(reserved) // 10**7 if reserved.isdigit() else 0)
    wanted: dict[str, object] = {"flota/stack-web/memory.low": 16 * MIB}
    for top in TOPS:
        wanted[f"{top}/cpu.weight"] = 50
        wanted[f"{top}/stack-web/cpu.weight"] = weight
        wanted[f"{top}/stack-web/io.weight"] = f"default {weight}"
    found = node.sh(f"cd /sys/fs/cgroup; cat {' '.join(wanted)}").splitlines()
    for (file, value), line in zip(wanted.items(), found, strict=True):
        same(file, line, str(value))


def shares(swarm: StockSwarm) -> None:
    """The share of the processor and the disk that a stack with one busy container gets beside a stack with four."""
    node = swarm.worker
    node.sh(f"""
        modprobe bfq; mkdir -p {ORDERS}; cd {ORDERS}
        for name in one1 $(seq -f many%g {MANY}); do dd if=/dev/zero of=$name bs=4M count=32 oflag=direct 2>&1; done
    """)
    with _stack(swarm, "many", MANY, ""):
        for flags, weight in (("", 100), ("--reserve-cpu 0.5", 150)):
            with _stack(swarm, "one", 1, flags):
                swarm.transcript.say(f"  weights {weight} and 100, so {weight / (weight + 100):.0%} is due:")
                _measure(swarm)
                for file in ("cpu.weight", "io.bfq.weight"):
                    same(file, node.sh(f"cat /sys/fs/cgroup/flota/stack-one/{file}").split()[-1], str(weight))
    node.sh(f"rm -r {ORDERS}")


@contextmanager
def _stack(swarm: StockSwarm, name: str, replicas: int, flags: str) -> Iterator[None]:
    """Run a stack on the worker during the block. Its groups must disappear with it."""
    swarm.flota(
        f"service create --detach --no-resolve-image --name {name}_load --label com.docker.stack.namespace={name} "
        f"--replicas {replicas} --constraint node.role==worker --stop-grace-period 0s {flags} "
        f"--env SLOT={name}{{{{.Task.Slot}}}} --mount type=bind,src={ORDERS},dst=/orders,readonly "
        f"busybox sh -c {shlex.quote(LOAD)}"
    )
    states = f"service ps --format {{{{.CurrentState}}}} {name}_load"
    until(f"{name} runs", lambda: swarm.flota(states).count("Running") == replicas)
    yield
    swarm.flota(f"service rm {name}_load")
    listing = f"cd /sys/fs/cgroup; ls {' '.join(TOPS)}"
    until(f"the groups of {name} are removed", lambda: f"stack-{name}" not in swarm.worker.sh(listing).split())


def _measure(swarm: StockSwarm) -> None:
    node, scheduler = swarm.worker, "/sys/block/vda/queue/scheduler"

    def report(title: str, order: str, counter: str, unit: str) -> None:
        read = f"for stack in one many; do cd /sys/fs/cgroup/flota/stack-$stack; {counter}; done"
        found = node.sh(f"touch {ORDERS}/{order}; sleep 6; {read}; sleep {SECONDS}; {read}; rm {ORDERS}/{order}")
        one_before, many_before, one_after, many_after = map(int, found.split())
        one, many = one_after - one_before, many_after - many_before
        swarm.transcript.say(f"    {title}: {one / (one + many):.0%} of {(one + many) / SECONDS / 1e6:.2f} {unit}")

    report("processor", "spin", "sed -n 's/^usage_usec //p' cpu.stat", "CPUs")
    disk, default = node.sh("cat /sys/block/vda/dev"), node.sh(f"cat {scheduler}").partition("[")[2].partition("]")[0]
    read_bytes = f"echo 0$(sed -n 's/^{disk} .*rbytes=\\([0-9]*\\).*/\\1/p' io.stat)"
    for name in ("none", "mq-deadline", "bfq"):
        node.sh(f"echo {name} >{scheduler}")
        report(f"disk, {name}{' (the default)' * (name == default)}", "read", read_bytes, "MB/s")
    # The model describes a disk that is slower than the emulated one, so the controller is the bottleneck.
    node.sh(f"""
        echo {default} >{scheduler}; cd /sys/fs/cgroup
        echo {disk} rbps=50000000 rseqiops=5000 rrandiops=5000 >io.cost.model
        echo {disk} enable=1 min=100 max=100 >io.cost.qos
    """)
    report(f"disk, {default} with io.cost", "read", read_bytes, "MB/s")
    node.sh(f"echo {disk} enable=0 >/sys/fs/cgroup/io.cost.qos")
