"""The current state of a fleet that is too large for one task: results, plans and rows read."""

import collections
import json
import random
import time

import pytest

from harness.dev_cluster import DevCluster
from harness.server import Server

DEVICES = 40_000
DAY_S = 86_400
START_S = (int(time.time()) // DAY_S - 2) * DAY_S
STATE = "SELECT device_id, to_unixtime(time) AS t, battery, pulse FROM device_state(phone)"
FIRST_PAGE = "SELECT device_id FROM system.devices ORDER BY device_id LIMIT 50 OFFSET 50"
LAST_SEEN = """SELECT device_id FROM system.devices WHERE last_seen IS NOT NULL
    ORDER BY last_seen, device_id LIMIT 5"""

Row = collections.namedtuple("Row", "table device os t fields")


def make_rows():
    """Returns optional and rare fields, changing tags, wrong clocks and rows without a device."""
    rng = random.Random(1)
    rows = []
    for report in range(3):
        for n in range(DEVICES):
            fields = {"battery": rng.randrange(100)}
            if n % 10 < 3 and rng.random() < 0.9:
                fields["pulse"] = rng.randrange(50, 150)
            if report == 0:
                fields["firmware"] = n % 7
            t = START_S + report * DAY_S // 2 + n
            if n % 997 == 0 and (report == 2 or n % 2):
                t += 400 * DAY_S
            device = f"{n * 2_654_435_761 % 2**32:08x}-phone" if n % 9_999 else None
            os = f"v{report if n % 50 == 0 else 0}"
            rows.append(Row("phone", device, os, t, fields))
            if n % 4 == report and device:
                rows.append(Row("watch", device[: 8 if n % 3 else None], "w", t + 5, {"steps": n}))
    return rows


ROWS = make_rows()


def load(write, sql):
    """Leaves rows in compacted files, in flushed ones and in memory."""

    def line(row):
        tags = f",device_id={row.device}" if row.device else ""
        fields = ",".join(f"{name}={value}i" for name, value in row.fields.items())
        return f"{row.table}{tags},os={row.os} {fields} {row.t}000000000"

    for number, start in enumerate(range(0, len(ROWS), 10_000)):
        write("\n".join(map(line, ROWS[start : start + 10_000])))
        if number in (8, 11):
            sql("FLUSH")
        if number == 8:
            sql("COMPACT")


def is_plausible(row):
    return row.device and row.t < START_S + 100 * DAY_S


def last_values(keys, rows):
    """Returns the latest time and the last value of each field, by `keys(row)`."""
    state = {}
    for row in sorted(rows, key=lambda row: row.t):
        state.setdefault(keys(row), {}).update(row.fields, t=row.t)
    return state


def check_results(sql):
    def same(query, expected):
        actual = [tuple(row.values()) for row in sql(query)]
        assert collections.Counter(actual) == collections.Counter(expected), query

    phones = [row for row in ROWS if row.table == "phone"]
    plausible = list(filter(is_plausible, phones))
    state = {row.device: {} for row in phones if row.device}
    state |= last_values(lambda row: row.device, plausible)
    same(STATE, [(d, s.get("t"), s.get("battery"), s.get("pulse")) for d, s in state.items()])
    same(
        "SELECT device_id FROM device_state(phone) WHERE firmware = 3 AND pulse > 140",
        [(d,) for d, s in state.items() if s.get("firmware") == 3 and s.get("pulse", 0) > 140],
    )

    by_os = last_values(lambda row: (row.device, row.os), plausible)
    same(
        "SELECT device_id, os, pulse FROM device_state(phone, os) WHERE pulse IS NOT NULL",
        [(*key, s["pulse"]) for key, s in by_os.items() if "pulse" in s],
    )
    every = last_values(lambda row: row.device, phones)
    same(
        "SELECT device_id, last(pulse, time), to_unixtime(max(time)) FROM phone GROUP BY 1",
        [(d, s.get("pulse"), s["t"]) for d, s in every.items()],
    )

    devices = sorted({row.device for row in ROWS if row.device})
    assert [row["device_id"] for row in sql(FIRST_PAGE)] == devices[50:100]
    same("SELECT count(*) FROM system.devices", [(len(devices),)])
    seen = last_values(lambda row: row.device, filter(is_plausible, ROWS))
    oldest = sorted(seen, key=lambda device: (seen[device]["t"], device))[:5]
    assert [row["device_id"] for row in sql(LAST_SEEN)] == oldest
    low = sorted(d for d, s in state.items() if s.get("battery") == 0)[:20]
    query = "SELECT device_id FROM device_state(phone) WHERE battery = 0 ORDER BY 1 LIMIT 20"
    assert [row["device_id"] for row in sql(query)] == low
    watches = {row.device for row in ROWS if row.table == "watch"}
    same(
        "SELECT count(*) FROM device_state(phone) p JOIN device_state(watch) w USING (device_id)",
        [(len(watches & state.keys()),)],
    )

    def day(rows):
        devices = {row.device for row in rows} - {None}
        low = {row.device for row in rows if row.fields["battery"] < 5} - {None}
        pulses = [row.fields["pulse"] for row in rows if "pulse" in row.fields]
        return len(devices), len(low), len(pulses), round(sum(pulses) / len(pulses), 6)

    days = [[row for row in phones if (row.t - START_S) // DAY_S == n] for n in (0, 1)]
    same(
        """SELECT count(DISTINCT device_id), count(DISTINCT device_id) FILTER (WHERE battery < 5),
                  count(pulse), round(avg(pulse), 6)
           FROM phone WHERE time < now() GROUP BY time_bucket('1d', time)""",
        map(day, days),
    )
    nothing = "SELECT count(DISTINCT device_id), count(*), avg(pulse) FROM phone WHERE battery < 0"
    same(nothing, [(0, 0, None)])


def plan_of(sql, query):
    return json.dumps(sql(f"EXPLAIN {query}"))


def writer_of(server):
    def write(lines):
        status, _, body = server.request("/write", lines, db="default")
        assert status == 204, body

    return write


def blank_data_files(server):
    """Overwrites the data files, so that a query fails if it reads a page of one."""
    for path in server.data_dir.rglob("*.parquet"):
        with path.open("r+b") as file:
            file.write(bytes(path.stat().st_size))


@pytest.mark.parametrize("cores", [2, 16])
def test_one_node_streams_the_state_of_its_devices(tmp_path, cores):
    server = Server(tmp_path / "data", "--cores", cores)
    try:
        load(writer_of(server), server.sql)
        check_results(server.sql)
        for query in (STATE, FIRST_PAGE):
            plan = plan_of(server.sql, query)
            assert "without a hash table" in plan
            assert "RepartitionExec" not in plan and "SortExec" not in plan

        assert "RepartitionExec" not in plan_of(server.sql, LAST_SEEN)

        server.kill()
        server.start()
        check_results(server.sql)
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.serial
def test_each_node_of_a_cluster_finishes_the_state_of_its_devices(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--shards", "6")

    def write(lines):
        cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", lines, 60)

    try:
        load(write, cluster.sql)
        check_results(cluster.sql)
        for query in (STATE, FIRST_PAGE):
            assert "RepartitionExec" not in plan_of(cluster.sql, query)
    finally:
        cluster.terminate()


@pytest.fixture
def phones(tmp_path):
    """A node with compacted files, in which a third of the devices have `pulse`."""
    # The cache is as small for these devices as the default is for millions.
    server = Server(tmp_path / "data", "--shards", 2, "--last-cache-bytes", 1024)
    try:
        for day in range(2):
            lines = (
                f"phone,device_id=d{n} battery={day}i{',pulse=70i' * (n % 3 == 0)}"
                f" {START_S + day * DAY_S + n}000000000"
                for n in range(3_000)
            )
            writer_of(server)("\n".join(lines))
            server.sql("FLUSH")
        server.sql("COMPACT")
        yield server
    finally:
        server.kill()


def test_field_that_a_device_never_sent_needs_no_data_file(phones):
    count = "SELECT count(pulse) AS n FROM device_state(phone)"
    first_day = f"time < to_timestamp({START_S + DAY_S})"
    phones.sql(f"UPDATE phone SET pulse = 1 WHERE device_id = 'd1' AND {first_day}")
    assert phones.sql(count) == [{"n": 1_001}]
    phones.sql("COMPACT")
    assert phones.sql(count) == [{"n": 1_001}]

    phones.kill()
    blank_data_files(phones)
    phones.start()
    assert phones.sql(f"{count} WHERE device_id IN ('d2', 'd3', 'd4')") == [{"n": 1}]


def test_average_of_an_untyped_null_beside_a_count_of_devices_is_no_internal_error(phones):
    query = "SELECT count(DISTINCT device_id), avg(NULL) FROM phone"
    assert phones.request("/sql", query, db="default")[0] in (200, 400)


def test_count_after_erasures_reads_no_page(phones):
    for device in ("d1", "d2", "d3", "unknown"):
        phones.sql(f"ERASE DEVICE '{device}'")
    blank_data_files(phones)
    assert phones.sql("SELECT count(*) AS n FROM phone") == [{"n": 2 * (3_000 - 3)}]


def test_state_of_a_wide_table_has_only_the_fields_that_are_used(tmp_path):
    server = Server(tmp_path / "data")
    try:
        fields = ",".join(f"f{n}={n}i" for n in range(900))
        lines = [f"a {fields} 1", "a f7=70i 2", "b f8=1i 2"]
        writer_of(server)("\n".join(f"car,device_id={line}" for line in lines))
        server.sql("CREATE VIEW low AS SELECT device_id, f7 FROM device_state(car)")

        for query, expected in {
            "SELECT f7 FROM device_state(car) WHERE f9 = 9": [(70,)],
            "WITH s AS (SELECT * FROM device_state(car)) SELECT max(f7) FROM s": [(70,)],
            "SELECT b.f8 FROM device_state(car) a JOIN device_state(car) b ON a.f1 = b.f8": [(1,)],
            """SELECT device_id FROM device_state(car) a
               WHERE EXISTS (SELECT 1 FROM car WHERE f7 = a.f7)""": [("a",)],
            "SELECT rank() OVER (ORDER BY f8) FROM device_state(car) ORDER BY f7": [(2,), (1,)],
            "SELECT count(*) FROM device_state(car)": [(2,)],
            "SELECT f7 FROM low ORDER BY 1": [(70,), (None,)],
        }.items():
            assert [tuple(row.values()) for row in server.sql(query)] == expected, query
            assert "f500" not in plan_of(server.sql, query), query

        [row] = server.sql("SELECT * FROM device_state(car) WHERE device_id = 'a'")
        assert list(row)[:3] == ["time", "device_id", "f0"] and row["f899"] == 899
        status, _, body = server.request("/sql", "SELECT f900 FROM device_state(car)", db="default")
        assert status == 400 and b"f900" in body
    finally:
        server.kill()
