"""Completes the reboots of a lab's nodes: their reboot command only switches them off."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def booting_again(lab, names):
    """Start each of these nodes whenever it is off. Yield the list of the nodes that were started."""
    booted, done = [], threading.Event()

    def watch():
        while not done.wait(0.5):
            for name in names:
                if not lab.nodes[name].running:
                    lab.start(name)
                    booted.append(name)

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield booted
        finally:
            done.set()
            watching.result()
