"""The form for a service's image, variables and limits."""

import re
from dataclasses import asdict, replace

import pytest

from flota.client.errors import InvalidInput
from flota.dashboard.services.service_form import changed_spec, form_of
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.dashboard.conftest import Site

DIGEST = "sha256:" + "1" * 64
SPEC = ServiceSpec(
    task={
        "container": {"image": f"web:1@{DIGEST}", "env": ["KEY=one\ntwo", "BARE", "A=1 "]},
        "resources": {"limits": {"memory_bytes": 100_000_001}},
    }
)


def test_only_changed_fields_are_written() -> None:
    form = form_of(SPEC)
    assert (form.image, form.environment) == ("web:1", "BARE\nA=1 ")
    assert changed_spec(SPEC, form) == SPEC
    task = changed_spec(SPEC, replace(form, environment="BARE\n\nB=a=b\n", cpus="0.5", processes="9")).task
    assert (task.container.image, task.container.env) == (f"web:1@{DIGEST}", ["BARE", "B=a=b", "KEY=one\ntwo"])
    limits = task.resources.limits
    assert (limits.nano_cpus, limits.memory_bytes, task.resources.pids_limit) == (500_000_000, 100_000_001, 9)
    assert changed_spec(SPEC, replace(form, memory="")).task.resources.limits.memory_bytes == 0


@pytest.mark.parametrize(
    ("field", "text", "error"),
    [("environment", "A=1\nB", "line 2 .* NAME=VALUE"), ("environment", "A =1", "line 1"),
     ("environment", "A=1\nA=2", "sets A a second time"), ("memory", "much", "limit of memory .*much"),
     ("processes", "-1", "whole number"), ("image", f"web:2@{DIGEST}", "still has the digest of web:1")],
)  # fmt: skip
def test_invalid_input_is_refused_with_a_specific_error(field: str, text: str, error: str) -> None:
    with pytest.raises(InvalidInput, match=error):
        changed_spec(SPEC, replace(form_of(SPEC), **{field: text}))


async def test_only_the_differences_that_were_shown_are_applied(site: Site) -> None:
    site.daemon.agent.registry = {"shop/web:2": DIGEST}
    await site.create("web", "shop/web:1")
    path, first = "/services/web/change", site.daemon.cluster.service("web").spec
    form = asdict(replace(form_of(first), image="shop/web:2", environment="A=1", memory="64m"))
    form["before"] = re.findall(r'name="before" value="(\w+)"', await site.get(path))[0]
    page = await site.post(path, **form)
    assert ("This replaces the tasks of web" in page, 'class="warning"' in page) == (True, False)
    shown = re.findall(r'name="shown" value="(\w+)"', page)[0]
    assert "Nothing was changed" in await site.post(path, **form | {"environment": "A=2"}, shown=shown)
    page = await site.post(path, **form | {"image": "UPPER CASE"})
    assert ('id="error"' in page, "A=1</textarea>" in page) == (True, True)
    assert site.daemon.cluster.service("web").spec == first
    assert "The update of web has begun" in await site.post(path, **form, shown=shown)
    task = site.daemon.cluster.service("web").spec.task
    assert (task.container.image, task.container.env) == (f"shop/web:2@{DIGEST}", ["A=1"])
    assert task.resources.limits.memory_bytes == 64 << 20
    assert "was changed after this form was opened" in await site.post(path, **form | {"environment": ""})
    assert f'value="{form["before"]}"' in await site.post(path, **form | {"memory": "much"}), "a typo hides no warning"
