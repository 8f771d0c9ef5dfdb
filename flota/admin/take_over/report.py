"""The commands that the user may need after a take-over. Pure.

Scripts run the indented lines below a heading, so no other line is indented.
"""

from collections.abc import Iterator

from flota.admin.take_over import guard
from flota.admin.take_over.journal import Journal, Phase
from flota.specs.messages.command_lines import shell_words


def hand_back_command(stack: str, *flags: str) -> str:
    """Return the command that returns a project to Docker."""
    return shell_words("flota", "stack", "hand-back", *flags, stack)


def ending_lines(stack: str, journal: Journal) -> Iterator[str]:
    """Yield what guards the data after a success, the way back to Docker, and the commands that free Docker's space."""
    if journal.placeholders:
        yield f"Docker cannot start the project. Its containers and their logs are kept as NAME{guard.SUFFIX}."
        yield (
            "These get around that: docker run, docker compose run, another project name, and docker compose up after "
            "docker container prune or docker system prune. Disable cron jobs and units that start the project."
        )
    else:
        yield "Nothing keeps Docker from starting the project: disable cron jobs and units that do."
    yield ""
    yield from _way_back(stack)
    suffix = guard.SUFFIX if journal.placeholders else ""
    yield from _removals(
        "To free Docker's space, once you have checked the data:",
        containers=[container.name + suffix for container in journal.containers],
        volumes=journal.docker_volumes,
        images=journal.docker_images,
    )
    if journal.placeholders:
        yield from _removals(
            "To remove the guard too, once nothing starts the project any more:",
            containers=journal.placeholders,
            volumes=[],
            images=[guard.placeholder_image(stack)],
        )


def failure_lines(stack: str, journal: Journal) -> Iterator[str]:
    """Yield who serves after a take-over has failed, and how the user can go on."""
    if journal.phase is Phase.DEPLOYING and journal.has_served:
        yield f"flota keeps serving what works of {stack}, and Docker's containers stay stopped."
        yield (
            f"To repair the stack, see flota stack ps {shell_words(stack)}, correct the files, and repeat this command."
        )
        yield f"To give up what flota's services have written: {hand_back_command(stack, '--data', 'docker')}"
        yield from _way_back(stack)
    elif journal.is_unfinished:
        yield f"The take-over of {stack} is unfinished: the same command continues it."
        yield from _way_back(stack)


def _way_back(stack: str) -> Iterator[str]:
    yield "To go back to Docker, with what flota's services have written by then (--dry-run shows the plan):"
    yield f"  {hand_back_command(stack, '--yes')}"


def _container_removal(names: list[str]) -> str:
    """Return a command that skips missing containers, and fails for a running one, which `docker rm -f` would kill."""
    # Of the characters that Docker allows in a name, only the dot is special in its regular expressions.
    pattern = "|".join(name.replace(".", "[.]") for name in names)
    return f"docker ps -aq --filter {shell_words(f'name=^/?({pattern})$')} | xargs -r docker rm"


def _removals(heading: str, containers: list[str], volumes: list[str], images: list[str]) -> Iterator[str]:
    """Yield Docker's commands below a heading. They are chained, so that a shell stops at the first that fails."""
    # For a volume, -f skips a missing one. Docker still refuses one that a container uses.
    kinds = {"volume rm -f": volumes, "image rm": images}
    commands = [_container_removal(containers)] if containers else []
    commands += [f"docker {command} {shell_words(*names)}" for command, names in kinds.items() if names]
    if commands:
        yield heading
        yield from (f"  {command} &&" for command in commands[:-1])
        yield f"  {commands[-1]}"
