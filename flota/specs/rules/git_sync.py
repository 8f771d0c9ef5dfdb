"""Validation of the git repository settings of a stack that follows a repository."""

import posixpath
import re
from urllib.parse import urlsplit

from flota.specs.access.passwords import MASK, without_login
from flota.specs.errors import SpecError
from flota.specs.messages.diagnostics import Wording, flag
from flota.specs.rules.names import check_duration
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.v1.following_pb2 import FollowSpec

_SCHEMES = ("https", "http", "ssh", "git")
_SHORT_SSH = re.compile(r"([\w.][\w.-]*@)?(\w[\w.-]*|\[[0-9a-fA-F:]+\]):(?![:-])\S+", re.ASCII)
# git-check-ref-format(1)
_BAD_BRANCH = re.compile(r"[\x00-\x20\x7f~^:?*\[\\]|\.\.|@\{|//|^[-/.]|/\.|[/.]$|\.lock(/|$)")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_MAX_VARIABLES = 64 << 10
_LONGEST, _MAX_PATHS, _MAX_KNOWN_HOSTS = 1000, 20, 64 << 10


def check_follow(spec: FollowSpec) -> None:
    """Raises SpecError."""
    if allowed := _url_error(spec):
        raise SpecError.of("url", "repository", without_login(spec.url), allowed)
    if not spec.branch or len(spec.branch) > _LONGEST or _BAD_BRANCH.search(spec.branch):
        raise SpecError.of("branch", "branch", spec.branch, "the name of a branch is needed")
    if len(spec.paths) > _MAX_PATHS:
        raise SpecError.of("paths", "number of paths", len(spec.paths), f"at most {_MAX_PATHS} are allowed")
    for path in spec.paths:
        if posixpath.normpath(path).split("/")[0] in ("", ".", "..") or "\0" in path or len(path) > _LONGEST:
            raise SpecError.of("paths", "path", path, "a file from the top of the repository is needed")
    for name, value in spec.variables.items():
        if value == MASK:
            raise SpecError("variables", f"variable {name} is hidden: write its value in place of {MASK}")
        if not _VARIABLE.fullmatch(name):
            raise SpecError.of("variables", "variable", name, "allowed are letters, digits and _, with no digit first")
    if sum(len(name) + len(value) for name, value in spec.variables.items()) > _MAX_VARIABLES:
        raise SpecError("variables", f"the variables are larger than {_MAX_VARIABLES >> 10}KiB: use --env-secret")
    check_duration("every", "every", spec.every)
    if spec.HasField("every") and nanoseconds_of(spec.every) < NANO:
        raise SpecError.of("every", "every", format_duration(nanoseconds_of(spec.every)), "at least 1s is needed")
    if len(spec.known_hosts) > _MAX_KNOWN_HOSTS:
        raise SpecError("known_hosts", f"the known hosts are larger than {_MAX_KNOWN_HOSTS >> 10}KiB")


def _url_error(spec: FollowSpec) -> Wording:
    url, needed = spec.url, "https://HOST/PATH, ssh://USER@HOST/PATH, USER@HOST:PATH, http:// or git:// is needed"
    if len(url) > _LONGEST or not url.isprintable() or " " in url:
        return needed
    scheme = "ssh"
    if "://" in url:
        try:
            parts = urlsplit(url)
        except ValueError:
            return needed
        scheme = url.partition("://")[0]
        if scheme not in _SCHEMES or not parts.hostname or parts.netloc.startswith("-"):
            return needed
        if without_login(url) != url:
            return "all users could read a login in the URL: put that into a secret, " + flag("--git-secret")
    elif not _SHORT_SSH.fullmatch(url):
        return needed
    return "SSH needs a private key: " + flag("--git-secret") if scheme == "ssh" and not spec.git_secret else ""
