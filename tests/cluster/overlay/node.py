"""A node for the overlay's cluster tests: one Network in a separate process, driven by lines of JSON.

Run in a node's network namespace: node.py RUN_DIRECTORY LOCAL_ADDRESS PORT NODE_ID RESOLV_CONF. It reads requests
({"call": …}) from stdin, and writes one response line for each. On EOF it exits without cleanup, like a crash.
"""

import asyncio
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import structlog

from flota.base import conditions
from flota.overlay import Network, OverlayError
from flota.overlay.kernel import nft_messages
from flota.overlay.probing.data_path import listeners, pacing, prober, sending
from flota.overlay.probing.liveness.readiness import Readiness
from flota.v1.dispatcher_pb2 import AssignmentsMessage
from flota.v1.objects_pb2 import FirewallExemptions, Task

READINESS = Readiness(lambda changes, complete: None)
PROBING = []


async def answer(network: Network, request: dict[str, Any]) -> dict[str, Any]:
    match request["call"]:
        case "apply":
            message = AssignmentsMessage.FromString(bytes.fromhex(request["message"]))
            begin = time.perf_counter()
            network.apply(message.changes, message.type == AssignmentsMessage.TYPE_COMPLETE)
            await network.settled()
            took = time.perf_counter() - begin
            READINESS.apply(message.changes, message.type == AssignmentsMessage.TYPE_COMPLETE)
            return {"seconds": took}
        case "probe":
            if not request.get("real_time"):
                prober.INTERVAL, prober._BURST_INTERVAL, sending.TIMEOUT = 0.25, 0.1, 0.05
                listeners.INTERVAL, pacing.MIN_RATE, pacing.SLICE_TIME = 0.1, 700_000, 0.005
            PROBING.append(asyncio.create_task(network.data_path.run(READINESS.ready, lambda: True)))
            PROBING.append(
                asyncio.create_task(network.listeners.run(lambda: set().union(*READINESS.ready.values()), lambda: None))
            )
            return {}
        case "closed_ports":
            return {"routed": network.listeners.closed_routed, "published": network.listeners.closed_published}
        case "enforce_firewall":
            network.set_firewall_exemptions(FirewallExemptions())
            await network.settled()
            return {}
        case "forward":
            await network.ingress.forward_ports(request["ports"])
            return {}
        case "processor":
            return {"seconds": time.process_time()}
        case "conditions":
            # Return every condition that is set, even if it has not lasted long enough to be reported.
            entries = conditions._OF_PROCESS._entries
            return {"conditions": sorted((*key, entry.cause) for key, entry in entries.items())}
        case "withdraw":
            message = AssignmentsMessage.FromString(bytes.fromhex(request["message"]))
            begin = time.perf_counter()
            network.apply(message.changes, complete=False)
            await network.withdrawn()
            took = time.perf_counter() - begin
            await network.settled()
            return {"seconds": took}
        case "attach":
            tasks = [Task.FromString(bytes.fromhex(task)) for task in request["tasks"]]
            begin = time.perf_counter()
            sandboxes = await asyncio.gather(*map(network.attach, tasks))
            return {
                "seconds": time.perf_counter() - begin,
                "sandboxes": [
                    {
                        "netns": str(one.netns),
                        "resolv_conf": one.resolv_conf,
                        "hosts": one.hosts,
                        "ports": [port.published_port for port in one.ports],
                    }
                    for one in sandboxes
                ],
            }
        case "close":
            for task_id in request["tasks"]:
                await network.close(task_id)
            return {}
        case "detach":
            begin = time.perf_counter()
            for task_id in request["tasks"]:
                await network.detach(task_id)
            return {"seconds": time.perf_counter() - begin}
        case "adopt":
            await network.adopt(
                set(request["tasks"]), map(Task.FromString, map(bytes.fromhex, request.get("known", ())))
            )
            return {}
        case "enforces_policy":
            return {"enforces": network.enforces_policy}
        case "keys":
            encoded = [key.SerializeToString().hex() for key in network.encryption.public_keys]
            return {"keys": encoded, "sending": network.encryption.sending}
        case "reach":
            return {"reach": network.wan.reach(request["managers"]).SerializeToString().hex()}
        case "known":
            # Simulate the managers' confirmation of the keys.
            network.encryption.confirmed(network.encryption.public_keys)
            return {"known": await network.encryption.newest_is_known()}
        case "implementation":
            return {"implementation": network.encryption.implementation}
        case "rotate":
            network.encryption.rotation.advance()
            return {}
        case "enroll":
            await network.enroll(request["node_id"], request["address"], request["port"])
            await network.settled()
            return {}
        case "leave":
            await network.leave()
            return {}
        case "stop":
            await network.stop()
            return {}
    raise ValueError(request)


async def main(run_directory: str, address: str, port: str, node_id: str, resolv_conf: str, linger: str) -> None:
    if await asyncio.to_thread(Path(run_directory, "no-netdev").exists):
        # Simulate a kernel without the netdev family by using a family number that the kernel does not know.
        nft_messages._NETDEV_FAMILY = 99
    network = Network(
        Path(run_directory),
        address,
        int(port),
        node_id,
        host_resolv_conf=Path(resolv_conf),
        linger=float(linger),
        # Key rotation advances only when a test requests it.
        key_settle=600.0,
    )
    await network.start()
    print(json.dumps({"ready": True}), flush=True)
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        request = json.loads(line)
        try:
            result = await answer(network, request)
        except OverlayError as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)
        if request["call"] == "stop":
            return
    os._exit(1)


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    asyncio.run(main(*sys.argv[1:]))
