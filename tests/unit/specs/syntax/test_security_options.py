"""Parsing of security options."""

import pytest

from flota.specs.syntax.security_options import Security, security_options


@pytest.mark.parametrize(
    ("texts", "meant"),
    [
        ([], Security()),
        (["no-new-privileges"], Security(no_new_privileges=True)),
        (["no-new-privileges:true"], Security(no_new_privileges=True)),
        (["no-new-privileges=true", "no-new-privileges:false"], Security()),
        (["seccomp:unconfined"], Security(seccomp_unconfined=True)),
        (["seccomp=unconfined", "seccomp=builtin"], Security()),
        (["apparmor=mine", "apparmor=unconfined", "label:disable"], Security(apparmor="unconfined")),
        (["apparmor:mine", 'seccomp={"a": "b=c"}'], Security(apparmor="mine", seccomp_profile='{"a": "b=c"}')),
        (['seccomp={"a": 1}', "seccomp=unconfined"], Security(seccomp_unconfined=True)),
        (
            ["no-new-privileges:maybe", "seccomp=profile.json", "apparmor:", "x"],
            Security(unknown=("no-new-privileges:maybe", "seccomp=profile.json", "apparmor:", "x")),
        ),
    ],
)
def test_security_options(texts: list[str], meant: Security) -> None:
    assert security_options(texts) == meant
