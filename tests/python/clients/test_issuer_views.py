"""Tests the rules of the views of issuers. `sql/test_device_views.py` compares results."""

import concurrent.futures
import itertools
import json
import time

import pytest

from harness import wait_until
from harness.issuer import Signer
from harness.protocol_node import ADMIN, failure
from harness.readers import Failure, Reader, start_nodes

NUMBERS = itertools.count()
# The device `mine` had another customer before, and rows from before `read_from`.
LINES = """
watch,device_id=mine,customer=acme v=100 10
watch,device_id=mine,customer=acme v=1 60
watch,device_id=mine,customer=birch v=20 70
watch,device_id=theirs,customer=acme v=300 60
untagged,device_id=mine v=4000 60
weather,device_id=mine,customer=acme v=50000 60
"""
STATEMENTS = [
    "ALTER TABLE weather SET device_tag = none",
    """CREATE MATERIALIZED VIEW daily AS
       SELECT time_bucket('1d', time) AS time, device_id, sum(v) AS v FROM watch GROUP BY 1, 2""",
    "CREATE VIEW inside AS SELECT count(*) AS n FROM watch",
    "CREATE VIEW outside AS SELECT time, device_id, n AS v FROM daily, inside",
    "CREATE VIEW unlisted AS SELECT time, device_id, v FROM watch",
]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with start_nodes(tmp_path_factory.mktemp("issuer_views"), 1) as [node]:
        yield node


class Fleet:
    """A new database, and an issuer of its name with a scope tag and two views."""

    def __init__(self, node, directory):
        self.node = node
        self.db = f"fleet{next(NUMBERS)}"
        node.write(self.db, LINES)
        for statement in STATEMENTS:
            self.sql(statement)
        self.signer = Signer(directory / "key.pub", self.db, self.db)
        self.create_flags = ["--db", self.db, "--public-key", self.signer.public_path]
        self.create_flags += ["--scope-tag=customer", "--requests-per-second=1000"]
        flags = [*self.create_flags, "--tables=inbox", "--views=daily,outside"]
        node.cli("issuer", "create", self.db, *flags)

    def sql(self, sql):
        return self.node.sql(sql, self.db)

    def sign(self, **claims):
        return self.signer.sign("mine", **{"read_from": 50, "scope_value": "acme"} | claims)

    def read(self, view, device="mine", token=None, **parameters):
        """Returns the values of `v`, or the status of an error."""
        headers = {"Authorization": f"Bearer {token or self.sign()}"}
        path = f"/api/v1/devices/{device}/{view}"
        status, _, body = self.node.request(path, None, headers, db=self.db, **parameters)
        return [row["v"] for row in json.loads(body)] if status == 200 else status

    def refusals(self, *flags):
        """Returns the errors of `issuer create` and of `issuer alter`."""
        tables = [] if flags[0] == "--tables" else ["--tables=inbox"]
        results = [
            self.node.run("issuer", *command, *flags, "--url", self.node.url, "--token", ADMIN)
            for command in [("create", "refused", *self.create_flags, *tables), ("alter", self.db)]
        ]
        assert all(result.returncode != 0 for result in results), flags
        return [result.stderr for result in results]


@pytest.fixture
def fleet(node, tmp_path):
    return Fleet(node, tmp_path)


def test_device_reads_only_its_own_rows_of_the_listed_views(fleet):
    assert fleet.read("daily") == fleet.read("outside") == [1]
    assert fleet.read("daily", token=fleet.sign(scope_value="birch")) == [20]
    assert fleet.read("daily", token=fleet.sign(read_from=0)) == [101]

    assert fleet.read("daily", device="theirs") == 403
    assert fleet.read("daily", token=fleet.sign(read_from=None)) == 403
    for name in ["watch", "unlisted", "inside", "missing", "DAILY"]:
        assert fleet.read(name) == 403, name
    for parameters in [{"every": "1h"}, {"fields": "missing"}, {"fields": "v FROM watch --"}]:
        assert fleet.read("daily", **parameters) == 400, parameters

    with Reader(fleet.node, fleet.db, fleet.sign()) as device:
        assert isinstance(device.http("SELECT * FROM daily"), Failure)
        assert device.request("/write", "daily,device_id=mine v=1")[0] in (400, 403)


def test_other_tokens_read_a_view_for_one_device_within_their_scope(fleet):
    scoped = fleet.node.create_token(fleet.db, "read", fleet.db, "--scope=customer=birch")
    assert fleet.read("daily", token=ADMIN) == [121]
    assert fleet.read("outside", token=ADMIN) == [3]
    assert fleet.read("daily", token=scoped) == [20]
    assert fleet.read("daily", "theirs", scoped) == []
    # The cached plan of the route is not limited to a device in a statement with the same text.
    assert len(fleet.sql('SELECT time, "device_id", "v" FROM "daily"')) == 2


def test_bucket_at_the_retention_cutoff_has_no_row_from_before_read_from(fleet):
    hour = 3_600
    now = int(time.time())
    midnight = now // (24 * hour) * 24 * hour - 240 * hour
    points = {6: 1, 9: 10, 15: 100, 18: 1_000, 30: 10_000}
    lines = [
        f"watch,device_id=mine,customer=acme v={v} {midnight + h * hour}" for h, v in points.items()
    ]
    fleet.node.write(fleet.db, "\n".join(lines))
    fleet.sql("COMPACT")
    # The cutoff is at noon of the first day.
    fleet.sql(f"ALTER TABLE watch SET retention = '{now - midnight - 12 * hour}s' PURGE")

    for _ in range(2):
        for hours in [0, 7, 10, 13, 16, 19]:
            *first, second = fleet.read(
                "daily", token=fleet.sign(read_from=midnight + hours * hour)
            )
            total = sum(v for h, v in points.items() if hours <= h < 24)
            assert (first, second) == ([total] if total else [], 10_000), hours
        fleet.sql("COMPACT")


def test_replaced_inner_view_cannot_reveal_other_rows(fleet):
    fleet.sql("CREATE ALERT high EVERY '1s' AS SELECT device_id, customer FROM latest(watch)")
    history = "SELECT 1 FROM alert_history"
    wait_until(
        "the alert fires", lambda: fleet.node.request("/sql", history, db=fleet.db)[0] == 200
    )
    fleet.node.write(f"{fleet.db}_other", LINES)

    def replace(query):
        fleet.sql("CREATE OR REPLACE VIEW inside AS SELECT count(*) AS n FROM watch")
        assert fleet.read("outside") == [1]
        sql = f"CREATE OR REPLACE VIEW inside AS {query}"
        return fleet.node.request("/sql", sql, db=fleet.db)[0] == 200

    for source in ["weather", "untagged", "alert_history", "latest(weather)"]:
        for query in [
            f"SELECT count(*) AS n FROM {source}",
            f"SELECT count(*) AS n FROM watch WHERE EXISTS (SELECT 1 FROM {source})",
        ]:
            assert replace(query)
            assert fleet.read("outside") in (400, 404), query

    assert replace("SELECT count(*) AS n FROM watch WHERE device_id = 'theirs' OR v > 1")
    assert fleet.read("outside") == [0]

    # A view may be unable to name these at all.
    for source in [
        *(f"system.{table}" for table in ["devices", "queries", "tables", "files"]),
        "information_schema.tables",
        f"{fleet.db}_other.watch",
    ]:
        if replace(f"SELECT count(*) AS n FROM {source}"):
            assert fleet.read("outside") in (400, 403, 404), source
    fleet.sql("DROP ALERT high")


def test_reads_succeed_while_the_view_gets_other_columns(fleet):
    def replace():
        for number in range(50):
            columns = f"time, device_id, v, v AS copy{number}"
            fleet.sql(f"CREATE OR REPLACE VIEW outside AS SELECT {columns} FROM daily")

    with concurrent.futures.ThreadPoolExecutor() as pool:
        replacements = pool.submit(replace)
        while not replacements.done():
            assert fleet.read("outside") == [1]
        replacements.result()


def test_table_that_loses_its_device_tag_fails_the_read(fleet):
    fleet.node.write(fleet.db, "scale,device_id=mine,customer=acme v=1 60")
    fleet.sql("CREATE OR REPLACE VIEW inside AS SELECT count(*) AS n FROM scale")
    assert fleet.read("outside") == [1]
    fleet.sql("ALTER TABLE scale SET device_tag = none")
    assert fleet.read("outside") == 400


def test_issuer_refuses_what_a_device_cannot_read(fleet):
    for message in fleet.refusals("--tables", "daily") + fleet.refusals("--tables", "unlisted"):
        assert "--views" in message
    for name, reason in {"watch": "--tables", "missing": "not found"}.items():
        assert all(reason in message for message in fleet.refusals("--views", name)), name

    for query, reason in {
        "SELECT time, v FROM watch": "device tag",
        "SELECT time, upper(device_id) AS device_id, v FROM watch": "device tag",
        "SELECT time, customer AS device_id, v FROM watch": "device tag",
        "SELECT time AS day, device_id, v FROM watch": "named time",
        "SELECT v AS time, device_id FROM watch": "named time",
        "SELECT time, device_id, (SELECT max(v) FROM weather) AS v FROM watch": "'weather'",
        "SELECT time, device_id, v FROM untagged": "scope tag",
    }.items():
        fleet.sql(f"CREATE OR REPLACE VIEW unlisted AS {query}")
        assert all(reason in message for message in fleet.refusals("--views", "unlisted")), query


def test_listed_view_keeps_its_name_until_the_issuer_removes_it(fleet):
    def list_views():
        issuers = json.loads(fleet.node.request("/api/v3/configure/issuer")[2])
        return next(issuer["views"] for issuer in issuers if issuer["name"] == fleet.db)

    changes = [
        "DROP VIEW outside",
        "ALTER MATERIALIZED VIEW daily RENAME TO former",
        "DROP MATERIALIZED VIEW daily",
    ]
    for sql in changes:
        status, message = failure(fleet.node, sql, fleet.db)
        assert status < 500 and f"issuer '{fleet.db}'" in message, (sql, message)

    fleet.node.cli("issuer", "alter", fleet.db, "--tables", "watch")
    assert list_views() == ["daily", "outside"]
    fleet.node.cli("issuer", "alter", fleet.db, "--views", "unlisted")
    assert (fleet.read("daily"), fleet.read("unlisted")) == (403, [1])
    fleet.node.cli("issuer", "alter", fleet.db, "--views", "")
    assert (list_views(), fleet.read("unlisted")) == ([], 403)
    for sql in changes[:2]:
        fleet.sql(sql)


def test_view_that_takes_the_name_of_a_listed_table_is_not_granted(fleet):
    sql = "CREATE VIEW inbox AS SELECT time, device_id, v FROM watch"
    fleet.node.request("/sql", sql, db=fleet.db)
    assert fleet.read("inbox") == 404
