"""Reports repositories and images that the leader cannot follow, with a remedy for each known cause."""

from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, each_service, whole_swarm
from flota.manager.store.versions import secret_in_effect
from flota.specs.messages.command_lines import shell_words
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import (
    SOURCE_FAULT_DISK_FULL,
    SOURCE_FAULT_GIT_CREDENTIALS,
    SOURCE_FAULT_REGISTRY_LOGIN,
)

SOURCE_UNREADABLE = Code(
    "source-unreadable",
    "deploy",
    WARNING,
    meaning="The leader cannot read the repository that a stack follows, or the image that a service follows. New "
    "versions are not deployed. The leader keeps retrying, and changes by hand stay in place.",
    delay=900,
    short_id=True,
)


@each_service
def followed_images(view: View, service: Service) -> Findings:
    followed = service.followed_image
    if not service.spec.HasField("follow_image") or service.spec.stopped or not followed.error:
        return
    name = service.spec.annotations.name
    cause = followed.error
    fix = f"flota service inspect --pretty {shell_words(name)}"
    if followed.fault == SOURCE_FAULT_REGISTRY_LOGIN:
        cause = f"access to it is denied: {cause}"
        fix = f"log in to its registry, then: flota service update --with-registry-auth {shell_words(name)}"
    yield SOURCE_UNREADABLE.problem(service, f"service {name} cannot follow its image: {cause}", fix, part="image")


@whole_swarm("followed_stack")
def followed_repositories(view: View) -> Findings:
    for stack in view.store.followed_stacks:
        if stack.status.error:
            cause, fix = _cause_and_fix(view, stack)
            text = f"stack {stack.name} cannot follow its repository"
            yield SOURCE_UNREADABLE.problem(
                Subject("stack", stack.name, stack.id, stack.name), text, fix, reason=cause, part="look"
            )


def _cause_and_fix(view: View, stack: FollowedStack) -> tuple[str, str]:
    error, fault = stack.status.error, stack.status.fault
    if fault == SOURCE_FAULT_DISK_FULL:
        return f"a disk is full: {error}", "free space, and polling resumes by itself: flota system df -v"
    if fault == SOURCE_FAULT_GIT_CREDENTIALS:
        return f"the git server denies access: {error}", _new_credentials(view, stack.spec.git_secret, "--git-secret")
    if fault == SOURCE_FAULT_REGISTRY_LOGIN:
        fix = _new_credentials(view, stack.spec.registry_secret, "--registry-secret")
        return f"a registry denies access: {error}", f"push the image if it is missing, or {fix}"
    return error, "make the repository readable, and polling resumes by itself: flota stack ls"


def _new_credentials(view: View, secret: str, flag: str) -> str:
    if not secret:
        return f"store credentials in a secret, and repeat stack follow with all its flags and {flag}"
    in_effect = secret_in_effect(view.store, secret)
    if in_effect is not None and in_effect.spec.annotations.name != secret:
        # A later version would stay in effect after the first one was replaced.
        return f"rotate secret {secret}, in the dashboard or in the stack that defines it: polling resumes by itself"
    name = shell_words(secret)
    commands = f"flota secret rm --force {name}; flota secret create {name} FILE"
    return f"replace the token or key, and polling resumes by itself: {commands}"
