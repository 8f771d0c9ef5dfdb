"""No page misses its stylesheet during an update that follows docs/guides/rollback.md."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.stacks.shell import run_line
from tests.cluster.waiting import wait_until
from tests.vm.documents import steps

GUIDE = Path(__file__).parents[3] / "docs/guides/rollback.md"
SERVER = (
    'FROM busybox\nCOPY index.html {home}/\nSTOPSIGNAL SIGKILL\nCMD ["httpd", "-f", "-p", "{port}", "-h", "{home}"]\n'
)
# A page consists of its stylesheet's path. The second request is that of a page from before the update.
VISIT = """
get() { curl -s -m 30 -H 'Host: shop.example.com' "http://$NODE$1"; }
echo "$(get "$(get /)") $(get /static/app.1.css)"
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.needs("haproxy", "curl")
def test_old_and_new_pages_get_their_stylesheets(make_lab, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(HAPROXY), prepend=":")
    m1 = make_lab(1, 0).nodes["m1"]
    files = dict(steps(GUIDE.read_text()))
    (tmp_path / "compose.yml").write_text(files["compose.yml"].replace("{order:", "{monitor: 500ms, order:"))
    (tmp_path / "static").mkdir()

    def succeed(line, **variables):
        done = run_line(m1, line, tmp_path, {"NODE": m1.address, **variables}, timeout=500)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def build(name, text, flags=""):
        (tmp_path / "Dockerfile").write_text(text)
        succeed(f"flota image build --network none {flags} -t {name} .")

    def build_version(tag, flags=""):
        (tmp_path / "index.html").write_text(f"/static/app.{tag}.css")
        (tmp_path / f"static/app.{tag}.css").write_text(f"style-{tag}")
        build(f"shop:{tag}", SERVER.format(home="/app", port=8080))
        build(f"shop-static:{tag}", files["static.Dockerfile"], flags)
        (tmp_path / f"static/app.{tag}.css").unlink()

    (tmp_path / "index.html").touch()
    build("nginx:alpine", SERVER.format(home="/usr/share/nginx/html", port=80))
    build_version(1)
    succeed("flota stack deploy -c compose.yml shop", TAG="1")
    wait_until(lambda: succeed(VISIT) == "style-1 style-1", "the first version")
    build_version(2, f"--build-arg PREVIOUS={succeed(files[''])}")
    with ThreadPoolExecutor() as pool:
        visits = pool.submit(succeed, f"until [ -e stop ]; do {VISIT} sleep 0.02; done; {VISIT}")
        try:
            succeed("flota stack deploy -c compose.yml shop", TAG="2")
        finally:
            (tmp_path / "stop").touch()
    answers = Counter(visits.result().splitlines())
    print(answers)
    assert set(answers) == {"style-1 style-1", "style-2 style-1"}
