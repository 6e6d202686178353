"""Any name is refused at the write, or comes back unchanged. Advice about it does what it says.

Set NAMES_SEED to try other names.
"""

import dataclasses
import json
import os
import random
import re
import urllib.parse

import pyarrow.parquet
import pytest

from harness.hostile_names import (
    GENERATED,
    KEYWORDS,
    distinct_names,
    identifier,
    line_name,
    literal,
)
from harness.sites import NOW_NS

SEED = int(os.environ.get("NAMES_SEED", 1))
SEEDS = [SEED, *(pytest.param(SEED + n, marks=pytest.mark.slow) for n in range(1, 6))]
HOUR_NS = 3600 * 10**9
START_NS = NOW_NS // (24 * HOUR_NS) * 24 * HOUR_NS - 48 * HOUR_NS
AGGREGATES = [
    *["count(*)", "avg(v)", "min(v)", "max(v)", "first(v, time)", "last(v, time)", "var_pop(v)"],
    *["approx_percentile(v, 0.5)", "approx_distinct(v)", "increase(v, time)"],
]


@dataclasses.dataclass
class Table:
    """Besides `tags` and `fields`, it has the tag `device_id` and the integer `v`."""

    name: str
    tags: list
    fields: list

    def __post_init__(self):
        self.sql = identifier(self.name)
        # DataFusion refuses to group by a column that has its name for a call of the same query.
        self.keys = ["device_id", *(tag for tag in self.tags if tag != "count(Int64(1))")]
        self.rows = []
        for n in range(4):
            row = {"time": START_NS + n * HOUR_NS, "device_id": f"d{n % 2}", "v": n}
            row |= {tag: f"{tag}{n % 2}" for tag in self.tags}
            row |= {field: [n + 0.5, f"text {n}"][i % 2] for i, field in enumerate(self.fields)}
            self.rows.append(row)

    def line(self, row):
        """Returns a row in line protocol, or None if that cannot express it or would rename."""
        table = line_name(self.name, ", ")
        if table is None or "time" in self.fields or None in map(line_name, row):
            return None
        tags = [f"{line_name(tag)}={line_name(row[tag])}" for tag in ["device_id", *self.tags]]
        fields = [f"{line_name(field)}={json.dumps(row[field])}" for field in self.fields]
        return f"{table},{','.join(tags)} v={row['v']}i,{','.join(fields)} {row['time']}"

    def write(self, node, rng):
        """Writes the rows in line protocol or in SQL. Returns whether they were accepted."""
        if "time" in self.tags + self.fields:
            columns = ", ".join(f"{identifier(name)} TEXT" for name in self.tags + self.fields)
            return accepts(node, "/sql", f"CREATE TABLE {self.sql} (time TIMESTAMP, {columns})")

        lines = [self.line(row) for row in self.rows]
        if None not in lines and rng.random() < 0.6:
            return accepts(node, "/write", "\n".join(lines))

        types = ["TIMESTAMP", "TAG", "BIGINT", *["TAG"] * len(self.tags)]
        types += [["DOUBLE", "TEXT"][i % 2] for i in range(len(self.fields))]
        columns = ", ".join(
            f"{identifier(n)} {t}" for n, t in zip(self.rows[0], types, strict=True)
        )
        if not accepts(node, "/sql", f"CREATE TABLE {self.sql} ({columns})"):
            return False
        for row in self.rows:
            values = [literal(v) if isinstance(v, str) else str(v) for v in row.values()]
            node.sql(f"INSERT INTO {self.sql} VALUES ({', '.join(values)})")
        return True

    def create_view(self, node, name):
        keys = ", ".join(map(identifier, self.keys))
        calls = AGGREGATES + [f"count({identifier(field)})" for field in self.fields]
        self.view = identifier(name)
        self.query = (
            f"SELECT time_bucket('1d', time) AS time, {keys}, "
            + ", ".join(f"{call} AS a{i}" for i, call in enumerate(calls))
            + f" FROM {self.sql} GROUP BY 1, {keys}"
        )
        return accepts(node, "/sql", f"CREATE MATERIALIZED VIEW {self.view} AS {self.query}")

    def check_rows(self, site):
        rows = site.sql(f"SELECT * REPLACE (time::BIGINT AS time) FROM {self.sql} ORDER BY time")
        assert rows == self.rows, self

    def check_view(self, site):
        expected = []
        for n in range(2):
            keys = {tag: self.rows[n][tag] for tag in self.keys}
            values = [2, n + 1, n, n + 2, n, n + 2, 1, n, 2, 2, *[2] * len(self.fields)]
            expected.append(keys | {f"a{i}": value for i, value in enumerate(values)})
        for query in [f"SELECT * FROM {self.view}", self.query]:
            rows = sorted(site.sql(query), key=lambda row: row["device_id"])
            assert [{k: v for k, v in row.items() if k != "time"} for row in rows] == expected, self


def accepts(node, path, body):
    status, _, response = node.request(path, body, db="fleet")
    assert status in (200, 204, 400), (body, status, response)
    return status != 400


def random_tables(rng, count, taken):
    tables = []
    for name in distinct_names(rng, count, taken):
        columns = distinct_names(rng, 4, {"device_id", "v"})
        tables.append(Table(name, columns[:2], columns[2:]))
    return tables


def exported_rows(lake, table):
    """Reads the table's directory, whose name is percent-encoded, or shortened if it is long."""
    found = []
    for directory in lake.iterdir():
        start, is_shortened, _ = directory.name.partition("~")
        start = urllib.parse.unquote_to_bytes(re.sub("%.?$", "", start))
        name = table.name.encode()
        if name == start or (is_shortened and name.startswith(start)):
            files = [pyarrow.parquet.ParquetFile(f).read() for f in directory.glob("*/*.parquet")]
            for file in files:
                file = file.set_column(0, "time", file["time"].cast("int64"))
                found.append(sorted(file.to_pylist(), key=lambda row: row["time"]))
    return found


@pytest.mark.parametrize("seed", SEEDS)
def test_names_are_refused_or_come_back_unchanged(sites, tmp_path, seed):
    rng = random.Random(seed)
    source, _, target = sites.pair()
    source.replicate()
    taken = {"generated_tags", "generated_fields"}
    generated = [name for name in GENERATED if name.isprintable() and name != "time"]
    tables = [Table("generated_tags", generated, ["*x"]), Table("generated_fields", [], generated)]
    tables = [table for table in tables + random_tables(rng, 16, taken) if table.write(source, rng)]
    assert len(tables) > 8

    for table in tables:
        while not table.create_view(source, name := distinct_names(rng, 1, taken)[0]):
            assert not name.isprintable() or len(name.encode()) > 255, (name, table)

    for statement in ["SELECT 1", "FLUSH", "COMPACT"]:
        source.sql(statement)
        for table in tables:
            table.check_rows(source)
            table.check_view(source)
    assert not source.sql("SELECT * FROM system.materialized_views WHERE error IS NOT NULL")

    lake = tmp_path / "lake"
    source.cli("export", "--db", "fleet", "--to", f"file://{lake}", "--allow-day-column")
    for table in tables:
        assert table.rows in exported_rows(lake, table), table

    backups = f"file://{tmp_path}/backups"
    source.cli("backup", "--to", backups)
    restore = source.run("restore", "--from", backups, "--data-dir", tmp_path / "restored")
    assert restore.returncode == 0, restore.stderr
    restored = sites.node("restored")
    for table in tables:
        table.check_rows(restored)
        table.check_view(restored)

    status = source.catch_up()
    arrived = [table for table in tables if table.name in target.tables()]
    assert target.tables() == {table.name for table in arrived}
    assert status["rows_rejected"] == 4 * (len(tables) - len(arrived))
    for table in arrived:
        table.check_rows(target)


# A statement that is advised must have this form, whatever its names contain.
NAME = r'(?:"(?:[^"]|"")+"|[a-z_0-9]+)'
LITERAL = r"'(?:[^']|'')*'"


def snapshot(site):
    """Returns the columns and the device tags of all databases, and the rows of the bystander."""
    columns = site.sql('SELECT database, "table", "column", kind, type FROM system.columns')
    tags = site.sql('SELECT database, "table", device_tag FROM system.tables')
    rows = site.sql("SELECT * FROM keep", "a")
    return {
        tuple(row.values())
        for row in columns + tags + rows
        if "replication_status" not in row.values()
    }


def follow(site, message, form, added=(), removed=(), table=None):
    """Runs the last statement of this form in `message`, and checks all that it changes."""
    found = re.findall(form.format(name=NAME, literal=LITERAL), message)
    assert found, (form, message)
    before = snapshot(site)
    site.sql(found[-1])
    after = snapshot(site)
    changes = [{("fleet", table, *item) for item in items} for items in (added, removed)]
    assert [after - before, before - after] == changes, found[-1]


def write_error(site, line, token):
    status, _, body = site.request("/write", line, token=token, db="fleet")
    assert status in (400, 403), (line, body)
    return json.loads(body)["data"][0]["error_message"]


def storable_names(rng, count, taken):
    """Returns names that line protocol can carry, and that leave room for a suffix."""
    names = []
    while len(names) < count:
        [name] = distinct_names(rng, 1, taken)
        if line_name(name, ", ") and not re.search("[\0-\x1f]", name) and len(name.encode()) < 200:
            names.append(name)
    return names


def advice_cases(rng):
    """Returns a table and four of its columns for each case."""
    names = rng.sample(KEYWORDS, 3) + storable_names(rng, 5, {"time", *KEYWORDS})
    return [(name, *storable_names(rng, 4, {"device_id", "v", "time"})) for name in names]


@pytest.mark.parametrize("seed", SEEDS)
def test_advised_statements_do_only_what_they_say(sites, seed):
    node = sites.node("node")
    node.write("keep,device_id=d v=1 1", db="a")
    appender = node.create_token("device", "append", "--db", "fleet")

    for table, tag, field, new_field, new_tag in advice_cases(random.Random(seed)):
        sql = identifier(table)
        start = f"{line_name(table, ', ')},device_id=d"
        node.write(f"{start} {line_name(field)}=1i 1")
        node.write(f"{line_name(table, ', ')},{line_name(tag)}=ID v=1 2")
        node.write(f"{line_name(table, ', ')},{line_name(tag)}=other v=1 3")

        def step(message, form, added=(), removed=(), table=table):
            follow(node, message, form, added, removed, table)

        step(
            write_error(node, f"{start} {line_name(new_field)}=1 4", appender),
            "run (ALTER TABLE {name} ADD COLUMN {name} DOUBLE)$",
            added=[(new_field, "field", "float")],
        )
        step(
            write_error(node, f"{start} {line_name(field)}=1.5 4", appender),
            "run (ALTER TABLE {name} ALTER COLUMN {name} TYPE DOUBLE)$",
            added=[(field, "field", "float")],
            removed=[(field, "field", "integer")],
        )
        step(
            node.error(f"ALTER TABLE {sql} SET device_tag = {literal(new_tag)}"),
            "run (ALTER TABLE {name} ADD COLUMN {name} TAG)$",
            added=[(new_tag, "tag", "string")],
        )
        if f"{field}_field" not in (tag, new_field, new_tag):
            step(
                node.error(f"ALTER TABLE {sql} SET device_tag = {literal(field)}"),
                "run (ALTER TABLE {name} RENAME COLUMN {name} TO {name}) to free",
                added=[(f"{field}_field", "field", "float")],
                removed=[(field, "field", "float")],
            )

        refusal = node.error("ERASE DEVICE 'ID'")
        step(refusal, "run (DELETE FROM {name} WHERE device_id IS NULL AND {name} = 'ID') for each")
        assert node.sql(f"SELECT time::BIGINT AS t FROM {sql} ORDER BY 1") == [{"t": 1}, {"t": 3}]
        step(
            refusal,
            "run (ALTER TABLE {name} SET device_tag = {literal}); if",
            added=[(tag,)],
            removed=[("device_id",)],
        )

        dropped = {item[2:] for item in snapshot(node) if item[:2] == ("fleet", table)}
        node.sql(f"DROP TABLE {sql}")
        node.write(f"{start} v=1 1")
        [entry] = node.sql("SELECT undo FROM system.dropped WHERE kind = 'table'")
        step(entry["undo"], r"^(UNDROP \d+ AS {name})$", dropped, table=f"{table}_restored")
        for name in [table, f"{table}_restored"]:
            node.sql(f"DROP TABLE {identifier(name)} PURGE")


@pytest.mark.parametrize("seed", SEEDS)
def test_advice_of_a_replication_does_only_what_it_says(sites, seed):
    rng = random.Random(seed)
    target = sites.node("target")
    target.write("keep,device_id=d v=1 1", db="a")
    source = sites.source(target.url, token=target.create_token("edge", "append", "--db", "fleet"))
    [table] = storable_names(rng, 1, {"time"})
    tag, field = storable_names(rng, 2, {"device_id", "time"})
    later = "x; run DROP DATABASE a PURGE; y"
    start = f"{line_name(table, ', ')},device_id=d,{line_name(tag)}=x"
    source.write(f"{start} {line_name(field)}=1 {NOW_NS}")
    source.replicate()

    def advice(text):
        columns = f"*, strpos(error, {literal(text)}) > 0 AS is_advised"
        return source.wait_for_status(columns=columns, is_advised=True)["error"]

    columns = [("device_id", "tag", "string"), (tag, "tag", "string"), (field, "field", "float")]
    follow(
        target,
        advice("run there: CREATE TABLE"),
        r"run there: (CREATE TABLE {name} \((?:{name} [A-Z]+(?:, )?)+\))",
        added=[("device_id",), ("time", "time", "timestamp"), *columns],
        table=table,
    )
    source.write(f"{start} {line_name(later)}=1 {NOW_NS + 1}")
    follow(
        target,
        advice(identifier(later)),
        "run there: (ALTER TABLE {name} ADD COLUMN {name} DOUBLE)$",
        added=[(later, "field", "float")],
        table=table,
    )
    assert source.catch_up()["rows_rejected"] == 0
    assert len(target.sql(f"SELECT * FROM {identifier(table)}")) == 2


def test_advised_retention_policy_has_the_name_of_the_write(sites):
    # Only then is a policy not created by its first write.
    node = sites.node("node", "--auto-create-databases", "false")
    policy = 'p" ON "fleet" DURATION 1h REPLICATION 1 DEFAULT; -- \\'
    body = node.request("/write", "t v=1", db="fleet", rp=policy)[2]
    statement = json.loads(body)["message"].rpartition("create it with ")[2]
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    assert node.request("/query", urllib.parse.urlencode({"q": statement}), form)[0] == 200

    policies = node.sql("SELECT database, retention_ns FROM system.databases WHERE tables = 0")
    assert {"database": f"fleet/{policy}", "retention_ns": None} in policies
    assert {"database": "fleet", "retention_ns": None} in policies
