"""Warnings about schedules and sleep that do something else than a user may expect."""

import pytest

from tests.unit.cli.stacks import deploy, write

pytestmark = pytest.mark.slow

JOB = "{image: app:%d, deploy: {mode: replicated-job}, x-flota: {schedule: '%s'}}"


@pytest.fixture
def deploy_job(swarm, flota, tmp_path):
    def deploy_job(name="report", *flags, version=1, cron="0 3 * * *"):
        done = deploy(flota, write(tmp_path, f"services: {{{name}: {JOB % (version, cron)}}}"), "-d", *flags)
        assert done.status == 0, done.err
        return done.err

    return deploy_job


@pytest.mark.parametrize(("flags", "is_warned"), [((), True), (("--prune",), False)])
def test_a_renamed_job_that_would_run_twice(deploy_job, flags, is_warned):
    assert "runs go on" not in deploy_job("report")
    assert ("flota service rm shop_report" in deploy_job("daily", *flags)) == is_warned


def test_a_job_of_a_separate_file_needs_no_warning(deploy_job, flota, tmp_path):
    deploy_job("report")
    assert "runs go on" not in deploy(flota, write(tmp_path, "services: {web: {image: app}}"), "-d").err
    deploy_job("daily")
    assert "runs go on" not in deploy_job("daily", version=2)


def test_a_dropped_job_that_is_stopped_needs_no_warning(deploy_job, flota):
    deploy_job("report")
    flota("service", "stop", "-d", "shop_report")
    assert "runs go on" not in deploy_job("daily")


@pytest.mark.parametrize("is_stopped", [True, False])
def test_a_rollback_that_resumes_a_stopped_job(deploy_job, swarm, flota, is_stopped):
    deploy_job(version=1)
    deploy_job(version=2)
    if is_stopped:
        flota("service", "stop", "-d", "shop_report")
    done = flota("stack", "rollback", "-d", "shop")
    assert not swarm.cluster.service("shop_report").spec.stopped
    assert ("flota service stop shop_report" in done.err) == is_stopped


@pytest.mark.parametrize(("count", "is_warned"), [(0, True), (2, False)])
def test_scaling_a_scheduled_job_to_zero(deploy_job, flota, count, is_warned):
    deploy_job()
    done = flota("service", "scale", "-d", f"shop_report={count}")
    assert (done.status, "flota service stop shop_report" in done.err) == (0, is_warned)


def test_scaling_a_job_whose_schedule_was_removed_needs_no_warning(deploy_job, flota):
    deploy_job()
    assert flota("service", "update", "-d", "--schedule", "", "shop_report").status == 0
    done = flota("service", "scale", "-d", "shop_report=0")
    assert (done.status, "scheduled runs" in done.err) == (0, False)


@pytest.mark.parametrize(
    ("cron", "is_refused"),
    [
        ("0 3 * * ? *", True),
        ("CRON_TZ=Europe/Madrid 0 3 ? * * *", True),
        ("0 3 * * ?", False),
        ("0 0 3 * * ?", False),
        ("0 0 3 ? * MON", False),
    ],
)
def test_six_fields_as_aws_writes_them(swarm, flota, tmp_path, cron, is_refused):
    done = deploy(flota, write(tmp_path, f"services: {{report: {JOB % (1, cron)}}}"), "-d")
    assert (done.status, "seconds first" in done.err) == (is_refused, is_refused)


@pytest.mark.parametrize("sleeps", [True, False])
def test_a_dependency_that_sleeps(swarm, flota, sleeps):
    sleep = ("--sleep-after", "5m") if sleeps else ()
    assert flota("service", "create", "-d", "--name", "api", "--route", "api.test", *sleep, "app:1").status == 0
    done = flota("service", "create", "-d", "--name", "worker", "--depends-on", "api", "app:1")
    assert (done.status, "may be asleep" in done.err) == (0, sleeps)


def test_only_the_first_deploy_names_a_dependency_that_sleeps(swarm, flota, tmp_path):
    api = "{image: app, x-flota: {routes: [api.test], sleep_after: 5m}}"
    for version in (1, 2):
        file = write(tmp_path, f"services: {{api: {api}, worker: {{image: 'app:{version}', depends_on: [api]}}}}")
        done = deploy(flota, file, "-d")
        assert (done.status, "may be asleep" in done.err) == (0, version == 1)
