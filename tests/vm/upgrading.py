"""The vm-test scenario in which a swarm with data goes from the previous release to this one, back, and on again.

It follows docs/guides/upgrade.md. In no phase may a request fail, a task restart or move, or a file change.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import PurePosixPath

from flota.admin.packaging.versions import own_version
from tests.released.versions import PREVIOUS
from tests.vm import projects
from tests.vm.adding import expect, laptop_with_key, with_user
from tests.vm.debian import NEXT, Wrong, debian_tree, package, wait
from tests.vm.machines import IMAGE, SERVICE, Machine, Machines, Typing, asked, join

# Seconds. The upgrade is final after ten minutes.
LIMIT, FINAL = 180, 900
NAP = "echo 'services: {{nap: {{image: busybox, command: sleep {}}}}}' | flota stack deploy --quiet -c - naps"
TASKS = "flota node ps s1 s2 s3 --filter desired-state=running --format '{{.Name}} {{.ID}} {{.Node}}'"
# The first process of each container.
PROCESSES = 'for parent in $(pgrep -x conmon); do pgrep -P "$parent"; done; true'


class Story:
    def __init__(self, typed: Typing, machines: Machines) -> None:
        self.typed, self.machines = typed, machines
        bookworm, trixie = debian_tree("bookworm"), debian_tree("trixie", suite="trixie")
        self.laptop, self.key = laptop_with_key(machines)
        self.nodes = [machines.boot(*one) for one in (("s1", bookworm), ("s2", trixie), ("s3", bookworm))]
        # This node has the projects' folders.
        self.first = self.nodes[0]
        self.projects = {
            one.name: one for one in (projects.shop(), projects.blog(), projects.fleet(), projects.preview())
        }
        self.sites = {name: site for one in self.projects.values() for name, site in one.sites.items()}
        self.counts: list[str] = []

    def root(self, line: str) -> str:
        return self.typed(self.first, line)

    def ann(self, line: str) -> str:
        return self.typed(self.laptop, line, user="ann")

    def olga(self, line: str) -> str:
        return self.typed(self.first, line, user="olga")

    def everywhere(self, line: str) -> set[str]:
        return {f"{node.name} {one}" for node in self.nodes for one in node.inside("sh", "-c", line).splitlines()}

    def form(self) -> None:
        self.typed.say(f"\n# Three machines with {PREVIOUS}, and a laptop with this release.")
        join(self.typed, self.first, self.nodes[1:])
        self.load_image()
        self.ann(f"flota context add prod {' '.join(f'ssh://{with_user(node, self.key)}' for node in self.nodes)}")
        self.ann("flota context use prod")
        self.first.inside("useradd", "--create-home", "olga")
        invitation = self.first.inside("sh", "-c", "flota user invite olga --role operator --stack preview 2>/dev/null")
        self.olga(f"flota context add prod {invitation.strip()} && flota context use prod")
        self.root("flota user update olga --max-cpus 0.5 --max-memory 64M")

    def load_image(self) -> None:
        """Give all nodes one image. Separate imports would differ, and a deploy under a new leader takes the newer."""
        self.first.inside("sh", "-ec", f"{IMAGE.format('flota')}; flota image save -o /root/busybox.tar busybox")
        for node in self.nodes[1:]:
            shutil.copy(self.first.tree / "root/busybox.tar", node.tree / "root")
            node.inside("flota", "image", "load", "-i", "/root/busybox.tar")

    def furnish(self) -> None:
        self.root(SERVICE)
        self.root(NAP.format(1_000_000))
        for project in self.projects.values():
            project.write(self.first)
        self.deploy()
        for name, site in self.sites.items():
            if site.is_written:
                self.write(name, name)
        self.wait_for_sites()
        self.wait_for_output(self.first, "flota volume ls -q", "shop_db.data-", "shop_cms.app-", "blog_journal.pages-")

    def wait_for_output(self, machine: Machine, line: str, *parts: str) -> None:
        def has_parts() -> bool:
            expect(machine.inside("sh", "-c", line), *parts)
            return True

        wait(f"{line} has {', '.join(parts)}", has_parts, LIMIT, 3)

    def write(self, name: str, text: str) -> None:
        file = PurePosixPath(self.sites[name].file)
        self.root(f"flota exec {name} sh -c 'mkdir -p {file.parent} && echo {text} >{file}'")

    def deploy(self) -> None:
        """Deploy all projects with the node's own command. olga may do so, but may not add a replica."""
        for project in self.projects.values():
            self.typed(self.first, project.deploy, user=project.user)
        expect(self.olga("! flota service scale preview_web=3"), "quota")

    def urls(self) -> list[str]:
        """Return the URL of each site on each node, also through the reverse proxy."""
        paths = [f"{site.port}{site.file}" for site in self.sites.values()] + ["80/run/secrets/key"]
        return [f"http://{node.address}:{path}" for path in paths for node in self.nodes]

    def wait_for_sites(self) -> None:
        for url in self.urls():
            wait(f"{url} answers", lambda url=url: bool(self.machines.client.get(url, projects.ROUTE)), LIMIT)

    def answer(self, name: str) -> str:
        site = self.sites[name]
        return self.machines.client.get(f"http://{self.nodes[-1].address}:{site.port}{site.file}").strip()

    def check_files(self, *names: str) -> None:
        if lost := [name for name in names if self.sites[name].is_written and self.answer(name) != name]:
            raise Wrong(f"the files of {', '.join(lost)} have changed")

    @contextmanager
    def phase(self, title: str, slowness: int = 1) -> Iterator[None]:
        """Send requests during the block, and check that it has changed no task and no file."""
        self.typed.say(f"\n# {title}; requests come in all the time.")
        tasks, processes = self.tasks(), self.everywhere(PROCESSES)
        client = self.machines.client
        with client.asking(
            self.typed.transcript, self.urls() + asked(*self.nodes), projects.ROUTE, slowness
        ) as requests:
            yield
        gone = tasks - self.tasks()
        self.counts.append(f"{title}: {requests[0]}; {len(gone)} of {len(tasks)} tasks restarted or moved")
        if self.tasks() != tasks or self.everywhere(PROCESSES) != processes:
            reasons = [self.root(f"flota service ps --no-trunc --why {task.partition('.')[0]}") for task in gone]
            raise Wrong(f"containers were replaced\n{''.join(reasons)}{self.first.journal()}")
        self.check_files(*self.sites)

    def tasks(self) -> set[str]:
        return set(self.first.inside("sh", "-c", TASKS).splitlines())

    def check_version(self, version: str) -> None:
        if (found := self.everywhere("dpkg-query -W -f '${Version}' flota")) != {
            f"{n.name} {version}" for n in self.nodes
        }:
            raise Wrong(f"every node was to run {version}: {sorted(found)}")

    def upgrade(self) -> None:
        expect(self.ann("flota upgrade --check"), PREVIOUS)
        with self.phase("The upgrade, with a package that the laptop builds"):
            self.ann("flota upgrade")
        self.check_version(own_version())
        with self.phase("The unchanged files"):
            self.deploy()
        self.root(NAP.format(2_000_000))
        if sorted(self.root("flota stack history -q naps").split()) != ["1", "2"]:
            raise Wrong("the stack's history does not go on")

    def go_back(self) -> None:
        with self.phase("Back, with the command of the package that this replaces"):
            self.root(f"flota upgrade --to {PREVIOUS}")
        self.check_version(PREVIOUS)
        with self.phase(f"The unchanged files, with {PREVIOUS}"):
            self.deploy()

    def upgrade_again(self) -> None:
        self.machines.publish(package())
        with self.phase(f"The upgrade, with the command of {PREVIOUS} and a repository"):
            self.root("flota upgrade")
        self.check_version(own_version())

    def become_final(self) -> None:
        risen = "journalctl --quiet --unit=flota --grep='all managers have this feature level' || true"
        with self.phase("The feature level rises", slowness=5):
            self.typed.say(f"  final after {wait('it is final', lambda: bool(self.everywhere(risen)), FINAL, 5):.0f} s")
        with self.phase("The unchanged files, at the new feature level"):
            self.deploy()

    def upgrade_to_next(self) -> None:
        self.machines.publish(package(NEXT))
        with self.phase(f"The upgrade to {NEXT}"):
            self.root("flota upgrade")
        self.check_version(NEXT)

    def replace_tasks(self) -> None:
        self.typed.say("\n# The next tasks get the files.")
        names = ("shop_db", "shop_cms", "blog_journal")
        for name in names:
            self.root(f"flota service update --quiet --force {name}")
        self.wait_for_sites()
        self.check_files(*names)


def upgrade(typed: Typing, machines: Machines) -> None:
    """Run the scenario with three managers, and end with the counts of each phase."""
    story = Story(typed, machines)
    story.form()
    story.furnish()
    story.upgrade()
    story.go_back()
    story.upgrade_again()
    story.become_final()
    story.upgrade_to_next()
    story.replace_tasks()
    typed.say("\n".join(["", *story.counts]))
