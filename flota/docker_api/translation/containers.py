"""Validates and converts parts of the ContainerSpec that Docker's clients send."""

from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.docker_api.docker_json import from_json
from flota.v1 import types_pb2 as types

_PRIVILEGES = {
    "CredentialSpec": ("Config", "File", "Registry"),
    "SELinuxContext": ("Disable", "User", "Role", "Type", "Level"),
    "Seccomp": ("Mode", "Profile"),
    "AppArmor": ("Mode",),
}
# Privilege settings that are accepted. Disabling SELinux has no effect, since flota applies no SELinux labels.
_ACCEPTED = (("Seccomp", "unconfined"), ("AppArmor", "disabled"), ("SELinuxContext", True))


def refuse_unsupported(given: Fields) -> None:
    """Refuse the fields of a container's spec that flota does not support. Raises Unsupported."""
    isolation = given.text("Isolation")
    if isolation not in ("", "default", "process"):
        raise Unsupported(f"invalid {given.at('Isolation')} {isolation!r}: that is for Windows only")
    privileges = given.part("Privileges")
    for name, fields in _PRIVILEGES.items():
        # Clients also send empty fields and default values.
        for field in fields:
            if (name, privileges.part(name).raw(field)) in _ACCEPTED:
                continue
            if privileges.part(name).raw(field) not in (None, "", False, "default"):
                raise Unsupported(f"{privileges.at(name)}.{field} is not supported")
    for each in given.parts("Mounts"):
        _check_recursion(each)
        if (options := each.part("TmpfsOptions")).raw("Options"):
            raise Unsupported(f"{options.at('Options')} is not supported: a tmpfs of a service has a size and a mode")
    for each in [*given.parts("Secrets"), *given.parts("Configs")]:
        if each.has("Runtime") and not each.has("File"):
            raise Unsupported(f"{each.at('Runtime')} is not supported: a File is needed")


def health_config(given: Fields) -> types.HealthConfig:
    """Parse a health check. Zero values mean the defaults."""
    config = types.HealthConfig()
    from_json(given, config)
    return config


def mount(given: Fields) -> types.Mount:
    """One entry of Mounts."""
    _check_recursion(given)
    made = types.Mount()
    from_json(given, made)
    return made


def _check_recursion(given: Fields) -> None:
    """Refuse ReadOnlyForceRecursive for a mount that stays writable. Other read-only mounts are recursive anyway."""
    options = given.part("BindOptions")
    if options.flag("ReadOnlyForceRecursive") and (options.flag("ReadOnlyNonRecursive") or not given.flag("ReadOnly")):
        needed = "ReadOnly is needed, without ReadOnlyNonRecursive"
        raise InvalidArgument.of(options.at("ReadOnlyForceRecursive"), True, needed)
