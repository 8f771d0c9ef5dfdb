"""Validation of a followed stack's spec, and the status after its deploy runs."""

import pytest

from flota.manager.controllers.git_sync import decisions
from flota.manager.controllers.git_sync.decisions import Step
from flota.specs.errors import SpecError
from flota.specs.rules.git_sync import check_follow
from flota.specs.stacks.git_sync import state_of
from flota.v1.following_pb2 import FollowSpec, FollowStatus
from flota.v1.stack_pb2 import StackRun


def spec(**fields) -> FollowSpec:
    return FollowSpec(**{"url": "https://git.test/a.git", "branch": "main", "paths": ["compose.yml"]} | fields)


@pytest.mark.parametrize("url", ["git@git.test:a/b.git", "ssh://git@git.test:2222/a", "git://10.0.0.1/a"])
def test_common_git_urls_are_accepted(url):
    check_follow(spec(url=url, git_secret="key", branch="release/1.2", paths=["./deploy/compose.yml"]))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("url", url) for url in ("/srv/a.git", "file:///srv/a", "ext::sh", "-oX:y", "ssh://-oX/y", "git@git.test:a")),
        ("url", "https://me:sesame@git.test/a"),
        *(("branch", branch) for branch in ("", "-x", "a*", "a:b", "a..b")),
        *(("paths", [path]) for path in ("/etc/passwd", "a/../../b", "")),
    ],
)
def test_unsafe_urls_branches_and_paths_are_refused(field, value):
    with pytest.raises(SpecError) as refused:
        check_follow(spec(**{field: value}))
    assert "sesame" not in str(refused.value)


def test_a_commit_is_retried_if_its_run_was_never_accepted_but_not_if_it_failed():
    deploy = FollowStatus(commit="a", revision=1, run=FollowStatus.Run(id="r", commit="b", revision=1))
    again = decisions.concluded(deploy, None, 0, 1)
    assert (decisions.decide(again, None, False), decisions.is_to_deploy(again, "b")) == (Step.POLL, True)
    failed = decisions.concluded(deploy, StackRun(failure="it crashed"), 2, 1)
    assert (failed.commit, failed.revision, failed.run.id, decisions.is_to_deploy(failed, "b")) == ("a", 1, "", False)


def test_a_service_that_was_not_rolled_back_is_named_once_and_outlasts_a_refused_commit():
    deploy = FollowStatus(commit="a", revision=1, run=FollowStatus.Run(id="r", commit="b", revision=1))
    run = StackRun(failure="not rolled back: db", release={"members": [{"name": "db", "left": "it has a volume"}]})
    failed = decisions.concluded(deploy, run, 2, 1)
    failed.mixed.append("db")
    assert state_of(failed) == ("failed", "commit b failed: not rolled back: db")
    assert state_of(decisions.refused(failed, "c", "a typo")) == (
        "failed",
        "commit c failed: a typo; a mix of versions remains from failed commits: db",
    )
