"""A restart for `depends_on.restart` is no new version of the dependent service."""

import pytest

from tests.unit.cli.stacks import QUICK, deploy, write

FILE = """
services:
  db: {{<<: *quick, image: 'db:{db}'}}
  web:
    <<: *quick
    image: web:{web}
    depends_on: {{db: {{condition: service_started, restart: true}}}}
    x-flota: {{routes: ['shop.example.com,port=80'], canary: '50%:1s'}}
"""


@pytest.mark.parametrize(("web", "status"), [(1, 0), (2, 1)])
def test_only_a_new_version_gets_a_canary(working, flota, tmp_path, web, status):
    assert deploy(flota, write(tmp_path, QUICK + FILE.format(db=1, web=1)), "-q").status == 0
    before = working.cluster.service("shop_web")
    done = deploy(flota, write(tmp_path, QUICK + FILE.format(db=2, web=web)), "-q")
    after = working.cluster.service("shop_web")
    assert after.spec.task != before.spec.task, done.err
    assert (done.status, "too few requests" in done.err) == (status, bool(status)), done.err
    # A restart follows its dependency. A new version is tried before anything else changes.
    assert done.lines[0].split()[2] == ("shop_web" if status else "shop_db"), done.out
