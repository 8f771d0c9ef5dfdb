"""The scripts `backup` and `restore` of the PostgreSQL example, with real servers on Unix sockets.

The first member of PGHOST is a replica that replays nothing, the second is down, and the third is the primary.
"""

import itertools
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.needs import CACHE, require

pytestmark = [pytest.mark.slow, pytest.mark.needs("postgres")]

SCRIPTS = Path(__file__).parents[3] / "stacks/examples/postgres/bin"
# PostgreSQL refuses to run as root.
UNPRIVILEGED = ["unshare", "--user", "--map-user=65534"] if os.geteuid() == 0 else []
_numbers = itertools.count()


class Members:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {
            "PATH": f"{SCRIPTS}:{CACHE / 'postgres/bin'}:{os.environ['PATH']}",
            "LANG": "C.UTF-8",
            "PGHOST": ",".join(str(folder / name) for name in ("replica", "down", "primary")),
            "PGUSER": "postgres",
            "KEEP_BACKUPS": "7",
        }

    @property
    def backups(self) -> Path:
        return Path(self.environment["BACKUP_DIRECTORY"])

    def run(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(argv, env=self.environment, capture_output=True, text=True, timeout=60, check=False)
        assert not (check and done.returncode), done.stderr
        return done

    def psql(self, database: str, member: str = "primary") -> list[str]:
        return ["psql", "-qAt", "-v", "ON_ERROR_STOP=1", "-h", str(self.folder / member), "-d", database]

    def sql(self, database: str, *statements: str) -> str:
        return self.run(*self.psql(database), *(f"--command={statement}" for statement in statements)).stdout.strip()

    def databases(self) -> list[str]:
        return self.sql("postgres", "SELECT datname FROM pg_database WHERE oid > 5 ORDER BY 1").splitlines()

    @contextmanager
    def started(self, *argv: str) -> Iterator[subprocess.Popen[str]]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(argv, env=self.environment, text=True, start_new_session=True, **pipes) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    @contextmanager
    def server(self, name: str) -> Iterator[None]:
        host = self.folder / name
        host.mkdir()
        control = [*UNPRIVILEGED, "pg_ctl", "--wait", "--pgdata", f"{host}.data"]
        self.run(*control, "start", "--log", f"{host}.log", "-o", f"-k {host} -c listen_addresses= -c fsync=off")
        try:
            yield
        finally:
            self.run(*control, "stop", "--mode", "immediate")

    def wait_for(self, condition: str) -> None:
        loop = f"LOOP PERFORM pg_stat_clear_snapshot(); EXIT WHEN {condition}; PERFORM pg_sleep(0.02); END LOOP"
        self.sql("postgres", f"DO $$ BEGIN {loop}; END $$")


@pytest.fixture(scope="module")
def servers() -> Iterator[Members]:
    require("postgres")
    with ExitStack() as stack:
        # The path of a socket is limited to about 100 bytes.
        members = Members(Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))))
        primary = str(members.folder / "primary")
        members.run(*UNPRIVILEGED, "initdb", "--no-sync", "--username", "postgres", f"{primary}.data")
        stack.enter_context(members.server("primary"))
        copy = ["--pgdata", f"{members.folder}/replica.data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        members.run("pg_basebackup", "--host", primary, *copy)
        stack.enter_context(members.server("replica"))
        # The replica accepts connections before it streams, and `restore` warns of a primary without a replica.
        members.wait_for("EXISTS (SELECT FROM pg_stat_replication)")
        members.run(*members.psql("postgres", "replica"), "-c", "SELECT pg_wal_replay_pause()")
        yield members


@pytest.fixture
def members(servers: Members, tmp_path: Path) -> Members:
    """The servers with only the user and the database `app`, whose table `rows` has 1,000 rows."""
    servers.environment["BACKUP_DIRECTORY"] = str(tmp_path)
    start_anew(servers)
    servers.sql("app", "SET ROLE app", "CREATE TABLE rows AS SELECT generate_series(1, 1000) n")
    return servers


def start_anew(members: Members) -> None:
    drops = [f'DROP DATABASE "{name}" WITH (FORCE)' for name in members.databases()]
    creations = ["CREATE USER app PASSWORD 'md5" + f"{next(_numbers):032}'", "CREATE DATABASE app OWNER app"]
    members.sql("postgres", *drops, "DROP ROLE IF EXISTS app, reader", *creations)


def count(members: Members, database: str = "app") -> int:
    return int(members.sql(database, "SELECT count(*) FROM rows"))


def test_a_restore_goes_to_the_primary_and_keeps_the_former_database(members: Members) -> None:
    members.run("backup")
    members.sql("app", "DELETE FROM rows WHERE n > 10")
    assert "/app.dump" in members.run("restore").stdout
    assert members.run("restore", "app").stderr == ""
    assert count(members) == 1000
    _, former = members.databases()
    assert "not currently accepting connections" in members.run(*members.psql(former), "-c", "", check=False).stderr
    members.sql("postgres", f"ALTER DATABASE {former} ALLOW_CONNECTIONS true")
    assert count(members, former) == 10


def test_a_restore_ends_the_sessions_of_clients_that_reconnect(members: Members) -> None:
    members.run("backup")
    members.sql("app", "DELETE FROM rows")
    client = f"while :; do {' '.join(members.psql('app'))} -c 'SELECT pg_sleep(60)'; done"
    with members.started("sh", "-c", client):
        members.wait_for("EXISTS (SELECT FROM pg_stat_activity WHERE datname = 'app')")
        members.run("restore", "app")
    assert count(members) == 1000


def test_a_failed_restore_changes_neither_the_database_nor_its_role(members: Members) -> None:
    members.sql("postgres", "ALTER ROLE app SET work_mem = '7MB'")
    members.run("backup")
    members.sql("app", "DELETE FROM rows WHERE n > 10", "ALTER ROLE app RESET ALL")
    (dump,) = members.backups.glob("*/app.dump")
    os.truncate(dump, dump.stat().st_size - 500)
    done = members.run("restore", "app", check=False)
    assert done.returncode
    assert done.stderr.endswith("the restore has failed; app is unchanged\n")
    assert (members.databases(), count(members)) == (["app"], 10)
    assert members.sql("app", "SELECT count(*) FROM pg_db_role_setting") == "0"


@pytest.mark.parametrize("blocked", ["the load", "the swap"])
def test_a_killed_restore_leaves_the_database_as_it_was(members: Members, blocked: str) -> None:
    # The load evaluates the constraint, which waits for the test. The swap changes the role.
    constraint = "CHECK (n > 1 OR pg_sleep(current_setting('test.seconds', true)::int) IS NOT NULL OR n = 1)"
    members.sql("app", f"ALTER TABLE rows ADD {constraint}")
    members.run("backup")
    members.sql("app", "DELETE FROM rows WHERE n > 10")
    with members.started(*members.psql("postgres")) as blocker:
        if blocked == "the load":
            members.sql("postgres", "ALTER ROLE postgres SET test.seconds = 60")
            is_blocked = "wait_event = 'PgSleep' AND datname = 'unfinished_restore'"
        else:
            print("BEGIN; ALTER ROLE app LOGIN;\n\\echo locked", file=blocker.stdin, flush=True)
            assert "locked\n" in iter(blocker.stdout.readline, "")
            is_blocked = "wait_event_type = 'Lock'"
        with members.started("restore", "app"):
            members.wait_for(f"EXISTS (SELECT FROM pg_stat_activity WHERE {is_blocked})")
            assert members.run("restore", "app", check=False).stderr == "another restore is running\n"
    members.sql("postgres", "ALTER ROLE postgres RESET ALL")
    assert (members.databases(), count(members)) == (["app", "unfinished_restore"], 10)

    # The leftover enters no backup, and the next restore drops it.
    (first,) = members.backups.iterdir()
    first.rename(members.backups / "20200101T000000Z")
    members.run("backup")
    assert not list(members.backups.glob("*/unfinished_restore.dump"))
    members.run("restore", "app", "20200101T000000Z")
    assert "unfinished_restore" not in members.databases()
    assert count(members) == 1000


def test_settings_and_grants_return_in_a_new_stack_with_its_password(members: Members) -> None:
    state = (
        "SELECT rolname, rolcreatedb, rolcanlogin, rolconnlimit FROM pg_roles ORDER BY 1",
        "SELECT rolpassword FROM pg_authid WHERE rolname = 'reader'",
        "SELECT roleid::regrole::text, member::regrole::text FROM pg_auth_members ORDER BY 1, 2",
        "SELECT datname, setrole::regrole::text, setconfig FROM pg_db_role_setting"
        " LEFT JOIN pg_database d ON d.oid = setdatabase ORDER BY 1, 2",
        "SELECT datdba::regrole, datacl, datconnlimit, shobj_description(oid, 'pg_database') FROM pg_database"
        " WHERE datname = 'app'",
        "SELECT relowner::regrole, relacl FROM pg_class WHERE relname = 'rows'",
    )
    password = "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'"
    members.sql(
        "app",
        "CREATE USER reader PASSWORD 'secret' CONNECTION LIMIT 3; ALTER ROLE reader SET work_mem = '5MB'",
        "GRANT reader, pg_monitor TO app; GRANT SELECT ON rows TO reader",
        "ALTER ROLE app CREATEDB; ALTER ROLE app SET search_path = shop, public",
        "ALTER ROLE app IN DATABASE app SET work_mem = '7MB'",
        "REVOKE ALL ON DATABASE app FROM PUBLIC; GRANT CONNECT ON DATABASE app TO reader",
        "COMMENT ON DATABASE app IS 'the DATABASE app \nand its DATABASE app '",
        "ALTER DATABASE app CONNECTION LIMIT 50; ALTER DATABASE app SET default_transaction_read_only = on",
    )
    before = members.sql("app", *state)
    members.run("backup")
    assert members.sql("app", password) not in next(members.backups.glob("*/roles.sql")).read_text()
    start_anew(members)
    new_password = members.sql("app", password)
    assert members.run("restore", "app").stderr == ""
    assert members.sql("app", *state) == before
    assert members.sql("app", password) == new_password


def test_an_existing_role_stays_locked_out_and_keeps_its_password(members: Members) -> None:
    members.sql("app", "CREATE USER reader PASSWORD 'leaked'")
    members.run("backup")
    members.sql("app", "ALTER ROLE reader NOLOGIN PASSWORD NULL")
    members.run("restore", "app")
    assert members.sql("app", "SELECT rolcanlogin, rolpassword FROM pg_authid WHERE rolname = 'reader'") == "f|"


def test_a_backup_of_0_7_0_restores(members: Members) -> None:
    """Its roles.sql has no line about the stack's own users."""
    members.run("backup")
    members.run(
        "sed",
        "-Ei",
        "/^(CREATE|ALTER) ROLE (postgres|replicator|app)[ ;]/d",
        *map(str, members.backups.glob("*/*.sql")),
    )
    start_anew(members)
    members.run("restore", "app")
    assert count(members) == 1000


@pytest.mark.parametrize("name", ["My shop & Co.", "x" * 63, ".shop/eu", "é" * 31])
def test_a_dropped_database_with_any_name_restores(members: Members, name: str) -> None:
    members.sql("postgres", f'ALTER DATABASE app RENAME TO "{name}"', f'ALTER DATABASE "{name}" SET work_mem = 777')
    members.run("backup")
    members.sql("postgres", f'DROP DATABASE "{name}"')
    assert f"/{name.replace('/', '%2F')}.dump" in members.run("restore").stdout
    members.run("restore", name)
    assert re.search(r"_replaced_\d{10}$", members.run("restore", name).stdout, re.MULTILINE)
    assert (count(members, name), members.sql(name, "SHOW work_mem")) == (1000, "777kB")


@pytest.mark.parametrize("command", [["backup"], ["restore", "app"]])
def test_without_a_primary_the_scripts_say_so(members: Members, command: list[str]) -> None:
    members.run("backup")
    done = members.run("env", f"PGHOST={members.folder / 'replica'}", *command, check=False)
    assert done.returncode
    assert "no member is the primary" in done.stderr
