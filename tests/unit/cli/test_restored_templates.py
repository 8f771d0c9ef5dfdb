"""A service that a rollback creates again keeps the limits of its templates, or its exemption from them."""

import pytest

from flota.manager.operations.services import services
from flota.specs.services.task_templates import example_task, is_limited, name_templates
from tests.unit.cli.stacks import deploy, write


@pytest.mark.parametrize("is_new", [True, False])
def test_a_rollback_exempts_only_the_templates_of_an_earlier_release(swarm, flota, tmp_path, monkeypatch, is_new):
    web = "web: {image: web, hostname: 'h{{range len .Node.Labels.note}}{{end}}'}"
    with monkeypatch.context() as patch:
        if not is_new:
            patch.setattr(services, "record_template_limits", lambda *_: None)
        assert deploy(flota, write(tmp_path, f"services: {{db: {{image: db}}, {web}}}"), "--detach").status == 0
    assert deploy(flota, write(tmp_path, "services: {db: {image: db}}"), "--detach", "--prune").status == 0
    assert flota("stack", "rollback", "--detach", "shop").status == 0
    task = example_task(swarm.cluster.service("shop_web"), 1)
    assert is_limited(name_templates(task.spec), task) == is_new
