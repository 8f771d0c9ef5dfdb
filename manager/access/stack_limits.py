"""Limits users to some stacks: every object that such a user's request touches has to belong to one of these.

An object belongs to the stack that its label names, as `stack deploy` writes it. What a service uses counts, too: a
service that mounts a secret can read it. All users may use networks without a stack.

Only admins may attach services to the nodes' own LAN (macvlan networks): that check needs the stored networks, too.
"""

from collections.abc import Iterable
from typing import Any

from google.protobuf.message import Message

from flota.manager.operations.lookup import find
from flota.manager.store import Store
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.rights import NEEDED, check_request, role_word
from flota.rpc.errors import InvalidArgument, NotFound, PermissionDenied
from flota.v1 import control_pb2 as control
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.network_options import PREDEFINED, is_in_lan
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.users_pb2 import UserRole

LABEL = "com.docker.stack.namespace"
# Kind of object → the requests that change one.
_CHANGES: dict[str, tuple[type[Message], ...]] = {
    "service": (control.CreateServiceRequest, control.UpdateServiceRequest, control.RemoveServiceRequest),
    "network": (control.CreateNetworkRequest, control.RemoveNetworkRequest),
    "secret": (control.CreateSecretRequest, control.UpdateSecretRequest, control.RemoveSecretRequest),
    "config": (control.CreateConfigRequest, control.UpdateConfigRequest, control.RemoveConfigRequest),
}
# Requests that only look.
_LOOKS = frozenset(
    f"{path.rpartition('/')[2]}Request" for path, role in NEEDED.items() if role == UserRole.USER_ROLE_VIEWER
)


class Permit:
    """What the gate asks about each request of a user that it has read."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def __call__(self, caller: Caller, request: Message) -> None:
        """Raises PermissionDenied."""
        check_request(caller, request)
        if caller.kind == Kind.CALLER_USER and caller.user_role < UserRole.USER_ROLE_ADMIN:
            self._check_lan(caller, request)
        if not caller.stacks or isinstance(request, control.CheckChangesRequest):
            return
        word = next((word for word, kinds in _CHANGES.items() if isinstance(request, kinds)), "")
        if not word:
            if type(request).__name__ in _LOOKS:
                return
            raise PermissionDenied(f"user {caller.user} may change only {_listed(caller.stacks)}")
        for what, stack in self._touched(word, request):
            if stack not in caller.stacks:
                whose = f"of the stack {stack}" if stack else "of no stack"
                raise PermissionDenied(
                    f"user {caller.user} may change only {_listed(caller.stacks)}: {what} is {whose}"
                )

    def _check_lan(self, caller: Caller, request: Message) -> None:
        """The nodes' LAN needs the same right as the host's network.

        A container there may take any address, and reaches what trusts the LAN.
        """
        if not isinstance(request, control.CreateServiceRequest | control.UpdateServiceRequest):
            return
        for attachment in request.spec.task.networks:
            try:
                network = find(self._store.networks, "network", attachment.target)
            except (NotFound, InvalidArgument):
                # The call itself says so.
                continue
            if is_in_lan(network.spec):
                raise PermissionDenied(
                    f"user {caller.user} is {role_word(caller.user_role)}: the network {network.spec.annotations.name} "
                    "in the nodes' LAN needs the role admin"
                )

    def _touched(self, word: str, request: Any) -> Iterable[tuple[str, str]]:
        """Each thing in words, and its stack."""
        if reference := getattr(request, f"{word}_id", ""):
            yield from self._stored(word, reference)
        if "spec" in request.DESCRIPTOR.fields_by_name and request.HasField("spec"):
            yield f"the {word} {request.spec.annotations.name}", request.spec.annotations.labels.get(LABEL, "")
            if isinstance(request.spec, ServiceSpec):
                yield from self._used(request.spec)

    def _used(self, spec: ServiceSpec) -> Iterable[tuple[str, str]]:
        for secret in spec.task.container.secrets:
            yield from self._stored("secret", secret.secret_id or secret.secret_name)
        for config in spec.task.container.configs:
            yield from self._stored("config", config.config_id or config.config_name)
        for network in spec.task.networks:
            if network.target not in PREDEFINED:
                yield from (found for found in self._stored("network", network.target) if found[1])

    def _stored(self, word: str, reference: str) -> Iterable[tuple[str, str]]:
        try:
            # Looked up for each request: the store replaces its tables whenever it loads a snapshot.
            found = find(getattr(self._store, f"{word}s"), word, reference)
        except NotFound:
            # The call itself says so.
            return
        yield f"the {word} {found.spec.annotations.name}", found.spec.annotations.labels.get(LABEL, "")


def _listed(stacks: Iterable[str]) -> str:
    names = sorted(stacks)
    return f"the stack {names[0]}" if len(names) == 1 else f"the stacks {', '.join(names)}"
