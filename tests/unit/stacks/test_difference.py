"""The three-way difference between two commits and a live service."""

from random import Random

import pytest

from flota.specs.defaults import with_defaults
from flota.stacks.compose.loading import Source, load
from flota.stacks.difference import Baseline, changed_fields, differing_fields, merged
from flota.stacks.translation.stack import translate

# Each setting has three values: in the previous commit, in the new one, and set by hand. "" leaves it out.
SETTINGS = {
    "image": ("image: app:1", "image: app:2", "image: app:3"),
    "command": ("command: [a, b]", "command: [a]", "command: [c, b]"),
    "environment/A": ("A: '1'", "", "A: '3'"),
    "environment/B": ("", "B: '2'", "B: '3'"),
    "labels/x": ("a/b: '1'", "a/b: '2'", ""),
    "labels/y": ("", "a: '2'", "a: '3'"),
    "deploy/replicas": ("replicas: 2", "replicas: 0", "replicas: 5"),
    "deploy/resources/limits/cpus": ("", "cpus: '1'", "cpus: '2'"),
    "deploy/resources/limits/memory": ("memory: 64M", "", "memory: 1G"),
    "deploy/update_config/delay": ("delay: 1s", "delay: 2s", "delay: 3s"),
    "volumes/a": ("- /a:/a", "- /b:/a", "- /c:/a"),
    "volumes/b": ("", "- /b:/b", "- /c:/b"),
    "ports/a": ("- 80:80", "", "- 82:80"),
    "ports/b": ("- 90:90", "- 91:90", ""),
}


def spec_of(text):
    project = load([Source("compose.yml", text)], "/none", {}, name="shop")
    return with_defaults(translate(project, "shop").services[0])


def web(more):
    return spec_of(f"services: {{web: {{image: 'app:1', {more}}}}}")


def with_values(choices):
    lines, opened = ["services:", " web:"], []
    for setting, choice in choices.items():
        if line := SETTINGS[setting][choice]:
            parents = setting.split("/")[:-1]
            for depth, parent in enumerate(parents):
                if opened[: depth + 1] != parents[: depth + 1]:
                    lines.append(f"{' ' * (depth + 2)}{parent}:")
            lines.append(" " * (len(parents) + 2) + line)
            opened = parents
    return spec_of("\n".join(lines))


@pytest.mark.parametrize("seed", range(40))
def test_a_commit_sets_the_fields_that_it_changes_and_keeps_all_others(seed):
    rng = Random(seed)
    committed = {setting: rng.choice((0, 0, 1)) for setting in SETTINGS}
    by_hand = {setting: rng.choice((0, 2)) for setting in SETTINGS}
    previous, new, live = map(with_values, (dict.fromkeys(SETTINGS, 0), committed, by_hand))
    expected = with_values({setting: committed[setting] or by_hand[setting] for setting in SETTINGS})

    def normal(spec):
        spec.task.container.env.sort()
        spec.task.container.mounts.sort(key=lambda mount: mount.target)
        spec.endpoint.ports.sort(key=lambda port: port.target_port)
        spec.endpoint.SetInParent()
        spec.task.resources.limits.SetInParent()
        return spec

    assert normal(merged(live, new, changed_fields(previous, new))) == normal(expected)


def test_maintenance_mode_is_kept_when_a_commit_changes_its_route():
    previous, new = web("x-flota: {routes: [a.test]}"), web("x-flota: {routes: ['a.test,plain', b.test]}")
    live = web("x-flota: {routes: [a.test]}")
    live.routes[0].maintenance = live.stopped = True
    spec = Baseline({"shop_web": previous}).update_of(new, live).spec
    assert [(one.host, one.plain, one.maintenance) for one in spec.routes] == [
        ("a.test", True, True),
        ("b.test", False, False),
    ]
    assert spec.stopped


def test_a_new_digest_of_the_same_image_name_is_not_a_change():
    previous, new, live = web(""), web(""), web("")
    new.task.container.image, live.task.container.image = "app:1@sha256:2", "hotfix:1"
    assert Baseline({"shop_web": previous}).update_of(new, live) is None


def test_a_revert_restores_the_fields_changed_by_an_incompletely_deployed_commit():
    good, bad = web("environment: [V=1]"), web("environment: [V=2, NEW=1]")
    since = Baseline({"shop_web": good}, unfinished={"shop_web": changed_fields(good, bad)})
    assert since.update_of(good, bad).spec == good


def test_undoing_drift_keeps_the_changes_of_a_failed_commit():
    good, bad = web("environment: [V=1]"), web("environment: [V=2]")
    since = Baseline({"shop_web": good}, unfinished={"shop_web": changed_fields(good, bad)}, restores=True)
    assert since.update_of(good, bad) is None
    assert since.update_of(good, web("environment: [V=2], deploy: {replicas: 3}")).spec == bad


@pytest.mark.parametrize("undoes_drift", [False, True])
def test_a_rollback_stays_until_a_commit_changes_one_of_its_fields(undoes_drift):
    live, rejected = web("environment: [V=1]"), web("environment: [V=2, NEW=1]")
    rolled_back = {"shop_web": differing_fields(live, rejected)}
    since = Baseline({"shop_web": rejected}, rolled_back=rolled_back, undoes_drift=undoes_drift)
    scaled = since.update_of(web("environment: [V=2, NEW=1], deploy: {replicas: 3}"), live).spec
    assert scaled == web("environment: [V=1], deploy: {replicas: 3}")
    fixed = web("environment: [V=3, NEW=1]")
    assert since.update_of(fixed, live).spec == fixed


def test_a_manually_removed_service_is_recreated_only_when_a_commit_changes_it():
    since = Baseline({"shop_web": web("")})
    assert since.update_of(web(""), None) is None
    assert since.update_of(web("user: app"), None).spec == web("user: app")


def test_a_service_without_a_previous_revision_gets_the_files_spec_but_stays_stopped():
    live = web("environment: [OLD=1]")
    live.stopped = True
    spec = Baseline({}).update_of(web("environment: [NEW=1]"), live).spec
    assert (spec.task.container.env, spec.stopped) == (["NEW=1"], True)
