"""PostgreSQL 15 as an oracle: the PostgreSQL tests also pass against PostgreSQL 15.

A test that takes the fixture `postgres` runs twice: against alluvium, and, as a slow test, against
a real server. Both have the data of `protocol_node` and the same interface:

    def test_count(postgres):
        postgres.create_table("t", "time TIMESTAMPTZ, h TAG, v DOUBLE PRECISION")
        with postgres.connect() as connection:  # or any client with postgres.pg_url()
            assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)

Both servers are shared by a module, so each test names its own tables. `postgres.is_alluvium`
distinguishes them. The fixture `postgres15` is the real server alone, for comparisons and for
postgres_fdw.
"""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import tempfile

import psycopg
import pytest

from harness import ROOT, TIMEOUT_S, wait_until
from harness.ports import free_port
from harness.protocol_node import ADMIN, COLUMNS, ROWS, START

PROGRAMS = "usr/lib/postgresql/15/bin"
# tests/install-tools unpacks Debian's packages here, unless the system has them.
UNPACKED = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "tools/postgres-root")
SETTINGS = {
    "listen_addresses": "127.0.0.1",
    "unix_socket_directories": "",
    "timezone": "UTC",
    "fsync": "off",
    "jit": "off",
}


class Postgres15:
    """A PostgreSQL 15 process on loopback."""

    is_alluvium = False

    def __init__(self):
        self.is_system_wide = pathlib.Path("/", PROGRAMS, "initdb").exists()
        if not self.is_system_wide and not (UNPACKED / PROGRAMS / "initdb").exists():
            pytest.skip("PostgreSQL 15 is missing: run tests/install-tools --full")

        # PostgreSQL refuses to run as root, and other users cannot enter pytest's directories.
        self.user = "nobody" if os.geteuid() == 0 else None
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="postgres15-"))
        if self.user:
            shutil.chown(self.directory, self.user)
        self.pg_port = free_port()
        self.process = None

    def start(self):
        root = pathlib.Path("/")
        environment = dict(os.environ)
        if not self.is_system_wide:
            root = shutil.copytree(UNPACKED, self.directory / "root", symlinks=True)
            libraries = {str(path.parent) for path in root.rglob("lib*.so*")}
            environment["LD_LIBRARY_PATH"] = ":".join(libraries)

        log = self.directory / "log"
        settings = [f"--{name}={value}" for name, value in SETTINGS.items()]
        with log.open("w") as output:

            def spawn(program, *arguments):
                return subprocess.Popen(
                    [root / PROGRAMS / program, "-D", "data", *arguments],
                    cwd=self.directory,
                    env=environment,
                    user=self.user,
                    stdout=output,
                    stderr=output,
                )

            options = ["--username=any", "--auth=trust", "--encoding=UTF8", "--locale=C"]
            assert spawn("initdb", "--no-sync", *options).wait(TIMEOUT_S) == 0, log.read_text()
            self.process = spawn("postgres", f"--port={self.pg_port}", *settings)

        def is_ready():
            assert self.process.poll() is None, log.read_text()
            return "ready to accept connections" in log.read_text()

        wait_until("PostgreSQL is ready", is_ready)
        self._load_data()

    def _load_data(self):
        with self.connect("postgres") as connection:
            connection.execute("CREATE DATABASE home")
            connection.execute("CREATE DATABASE other")
        with self.connect("other") as connection:
            connection.execute("CREATE TABLE secret (time timestamptz NOT NULL, v float8)")
            connection.execute("INSERT INTO secret VALUES (to_timestamp(1), 1)")

        with self.connect() as connection:
            connection.execute(
                """CREATE TABLE m (time timestamptz NOT NULL, h text, v float8, n int8, u numeric,
                    ok bool, note text);
                CREATE TABLE "Mixed Case" (time timestamptz NOT NULL, "Value" float8)"""
            )
            values = ", ".join(["%s"] * len(COLUMNS))
            connection.cursor().executemany(f"INSERT INTO m VALUES ({values})", ROWS)
            connection.execute('INSERT INTO "Mixed Case" VALUES (%s, 1)', [START])

    def stop(self):
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait(TIMEOUT_S)
        shutil.rmtree(self.directory)

    def pg_url(self, db="home", token=ADMIN):
        return f"postgresql://any:{token}@127.0.0.1:{self.pg_port}/{db}"

    def connect(self, db="home", token=ADMIN, autocommit=True, **options):
        return psycopg.connect(self.pg_url(db, token), autocommit=autocommit, **options)

    def create_table(self, name, columns, db="home"):
        """Creates a table from alluvium's column definitions."""
        columns = re.sub(r" TAG\b", " text", columns)
        with self.connect(db) as connection:
            connection.execute(f"CREATE TABLE {name} ({columns})")
