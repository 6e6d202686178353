"""Large queries have the same results with any number of cores, on one node and on three."""

import contextlib
import re

import pytest

from harness.readers import start_nodes

pytestmark = [pytest.mark.slow, pytest.mark.serial]

DEVICES = 500
QUERIES = [
    "SELECT os, count(*), sum(n), avg(v) FROM m GROUP BY 1 ORDER BY 1",
    "SELECT os, avg(v) FROM m WHERE n % 7 < 3 GROUP BY 1 ORDER BY 1",
    "SELECT device_id, time_bucket('1d', time), max(v) FROM m GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT time_bucket('1h', time), sum(n), median(n) FROM m GROUP BY 1 ORDER BY 1",
    "SELECT device_id, first(n, time), last(v, time) FROM m WHERE n > 5 GROUP BY 1 ORDER BY 1",
    "SELECT count(DISTINCT n), count(DISTINCT device_id), sum(n * 2) FROM m",
    "SELECT device_id, time, n FROM m WHERE n + 1 = 78 ORDER BY v DESC, 1, 2 LIMIT 50",
    "SELECT count(*) FROM (SELECT n FROM m WHERE n % 2 = 0 LIMIT 100000)",
    "SELECT count(*) FROM (SELECT n FROM m LIMIT 300000 OFFSET 7)",
    """SELECT sum(abs(step)) FROM (SELECT n - lag(n) OVER (PARTITION BY device_id ORDER BY time)
        AS step FROM m WHERE n % 5 = 0)""",
    """SELECT count(*), sum(b.total) FROM m JOIN (SELECT device_id, sum(n) AS total FROM m
        GROUP BY 1) b USING (device_id) WHERE m.n % 100 = 1""",
    """WITH RECURSIVE r(k, total) AS (SELECT 0 AS k, 0 AS s UNION ALL SELECT k + 1, s FROM r,
        (SELECT sum(n) AS s FROM m WHERE n % 3 = 0) WHERE k < 2) SELECT * FROM r ORDER BY 1""",
    "SELECT time_bucket('1h', time), sum(n) FROM m WHERE device_id = 'd7' GROUP BY 1 ORDER BY 1",
]


def line(device, step, offset):
    """Returns a row. At any time, only a third of the devices send `v`, whose sums are exact."""
    fields = f"n={(device * step + offset) % 1000}i"
    if device % 3 == step // 600 % 2:
        fields += f",v={(device + step) % 64 / 4}"
    return f"m,device_id=d{device},os=o{device % 3} {fields} {step * 300}"


def write(node, steps, offset=0):
    """Writes a row of each device for each step of five minutes."""
    for start in range(0, len(steps), 50):
        part = steps[start : start + 50]
        lines = (line(device, step, offset) for step in part for device in range(DEVICES))
        node.write("fleet", "\n".join(lines))


@contextlib.contextmanager
def loaded_nodes(directory, count, cores):
    """Yields nodes with compacted files, flushed ones, a memtable, repeated rows and a delete."""
    directory.mkdir()
    with start_nodes(directory, count, "--cores", cores) as nodes:
        write(nodes[0], range(1200))
        nodes[0].sql("FLUSH", "fleet")
        nodes[0].sql("COMPACT", "fleet")
        write(nodes[0], range(1190, 1500), offset=1)
        nodes[0].sql("FLUSH", "fleet")
        write(nodes[0], range(1495, 1800), offset=2)
        nodes[0].sql("DELETE FROM m WHERE device_id = 'd3'", "fleet")
        yield nodes


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    with loaded_nodes(tmp_path_factory.mktemp("cores") / "two", 1, 2) as [node]:
        return {sql: node.sql(sql, "fleet") for sql in QUERIES}


@pytest.mark.parametrize(("count", "cores"), [(1, 16), (1, 64), (3, 2), (3, 16), (3, 64)])
def test_results_are_those_of_one_node_with_two_cores(tmp_path, expected, count, cores):
    with loaded_nodes(tmp_path / "nodes", count, cores) as nodes:
        for number, sql in enumerate(QUERIES):
            # The second run has a cached plan.
            for _ in range(2):
                assert nodes[number % count].sql(sql, "fleet") == expected[sql], sql

        for sql in QUERIES[:4]:
            plan = str(nodes[0].sql(f"EXPLAIN ANALYZE {sql}", "fleet"))
            assert "RoundRobinBatch" not in plan
            assert cores == 2 or re.search(r"ShardScanExec.*partitions=\d\d", plan), plan
