"""A node stays within memory_bytes, whatever its cores and its customers do."""

import contextlib
import http.client
import os
import pathlib
import re
import tempfile
import types
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from harness import BINARY, ROOT, TIMEOUT_S, wait_until
from harness.bench import BENCH
from harness.kubernetes_machine import own_cgroups
from harness.process import peak_anonymous_mib
from harness.readers import Reader, start_nodes
from harness.systemd_container import create_cgroup

MIB = 1 << 20
LARGE_RESULT = "SELECT repeat('x', 16000 + value % 2) FROM range(2000)"
NOTE = "(SELECT max(note) FROM fridge)"


@pytest.fixture
def small(tmp_path):
    """A node of 256 MiB with two customers, one of whom has a note of 900 kB."""
    with start_nodes(tmp_path, 1, "--memory-bytes", "256MiB") as [node]:
        lines = [f"fridge,customer=acme,device_id=a celsius={n} {n}" for n in range(600)]
        lines.append(f'fridge,customer=acme,device_id=a note="{"x" * 900_000}" 1')
        lines.append("fridge,customer=birch,device_id=b celsius=1 1")
        node.write("fleet", "\n".join(lines))
        node.tokens = {
            name: node.create_token(name, "read", "fleet", f"--scope=customer={name}")
            for name in ["acme", "birch"]
        }
        yield node


def assert_other_customer_is_served(node):
    with node.connect("fleet", node.tokens["birch"]) as birch:
        sql = (
            "SELECT celsius, repeat('y', 500 + value::int % 2) FROM fridge, range(10000) ORDER BY 2"
        )
        assert len(birch.execute(sql).fetchall()) == 10_000


def test_idle_cursors_count_towards_the_share_of_their_token(small):
    def declare(name):
        acme.execute(f"DECLARE {name} CURSOR WITH HOLD FOR {LARGE_RESULT}")

    with small.connect("fleet", small.tokens["acme"]) as acme:
        declare("first")
        with pytest.raises(psycopg.errors.OutOfMemory, match="query_memory_bytes.*may use half"):
            declare("second")
        assert_other_customer_is_served(small)

        assert len(acme.execute("FETCH ALL FROM first").fetchall()) == 2000
        declare("second")
    assert peak_anonymous_mib(small) <= 256


def test_idle_cursors_of_several_tokens_leave_room_for_others(small):
    second = small.create_token("cedar", "read", "fleet", "--scope=customer=cedar")
    with contextlib.ExitStack() as cleanup:
        for token in [small.tokens["acme"], second]:
            session = cleanup.enter_context(small.connect("fleet", token))
            for width in [4000, 200]:
                result = LARGE_RESULT.replace("16000", str(width))
                with pytest.raises(psycopg.errors.OutOfMemory, match="unread results hold"):
                    for number in range(100):
                        session.execute(f"DECLARE c{width}_{number} CURSOR WITH HOLD FOR {result}")

        with small.connect("fleet", small.tokens["birch"]) as birch:
            assert birch.execute("SELECT max(celsius) FROM fridge").fetchall() == [(1,)]
        assert small.sql("SELECT count(DISTINCT celsius) AS n FROM fridge", "fleet") == [{"n": 600}]


def test_large_value_that_fills_many_buckets_names_the_limit(small):
    query = "SELECT last(note) FROM fridge WHERE time >= 0s AND time < 10m GROUP BY time(1s)"
    with Reader(small, "fleet", small.tokens["acme"]) as reader:
        assert "query_memory_bytes" in reader.influxql(f"{query} fill(previous)").message
    assert peak_anonymous_mib(small) <= 256
    assert_other_customer_is_served(small)


def test_unread_responses_count_towards_the_share_of_their_token(small):
    headers = {"Authorization": f"Bearer {small.tokens['acme']}"}
    with contextlib.ExitStack() as cleanup:
        for _ in range(10):
            connection = http.client.HTTPConnection("127.0.0.1", small.port, TIMEOUT_S)
            cleanup.callback(connection.close)
            connection.request(
                "POST", "/sql?db=fleet", LARGE_RESULT.replace("2000", "900"), headers
            )
            response = connection.getresponse()
            if response.status != 200:
                break
        assert (response.status, b"may use half" in response.read()) == (507, True)
        assert_other_customer_is_served(small)
    assert peak_anonymous_mib(small) <= 256


@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT arg_max({NOTE}, celsius) FROM fridge",
        f"SELECT min(CASE WHEN celsius > 0 THEN {NOTE} END) FROM fridge GROUP BY device_id",
        f"SELECT count(DISTINCT coalesce(note, {NOTE})) FROM fridge",
        f"SELECT string_agg({NOTE}, ',') FROM fridge",
        f"SELECT first_value(celsius ORDER BY coalesce(note, {NOTE})) FROM fridge",
        f"SELECT celsius FROM fridge ORDER BY coalesce(note, {NOTE}), 1 LIMIT 5",
        f"SELECT max(coalesce(note, {NOTE})) OVER (ORDER BY time) = '' FROM fridge",
        "SELECT a.celsius FROM fridge a, fridge b WHERE b.note > '' ORDER BY b.note, 1 LIMIT 5",
    ],
)
def test_repeated_string_is_not_copied_for_a_whole_batch(small, sql):
    with Reader(small, "fleet", small.tokens["acme"]) as acme:
        try:
            acme.connect().execute(sql)
        except psycopg.Error as error:
            assert re.search("memory_bytes|limit is", str(error)), error
    assert peak_anonymous_mib(small) <= 256
    assert_other_customer_is_served(small)


def test_argument_that_repeats_a_large_string_is_refused(small):
    with small.connect("fleet", small.tokens["acme"]) as acme:
        with pytest.raises(psycopg.errors.OutOfMemory, match=r"one batch .* the limit is \d+"):
            acme.execute(f"SELECT arg_max({NOTE}, celsius) FROM fridge")
        few_rows = f"SELECT length(arg_max({NOTE}, celsius)) FROM fridge WHERE celsius < 3"
        assert acme.execute(few_rows).fetchall() == [(900_000,)]


def test_spill_files_delay_only_the_erasures_of_their_database(small):
    small.write("other", "m,device_id=gone v=1 1")
    spill_dir = small.data_dir / "spill"
    sort = (
        "SELECT celsius, repeat('x', 1000 + value::int % 7) FROM fridge, range(200) ORDER BY 2, 1"
    )

    with ThreadPoolExecutor() as pool, small.connect("fleet") as connection:
        connection.execute("SET statement_timeout = '10min'")
        connection.execute(f"DECLARE idle CURSOR WITH HOLD FOR {sort}")
        small.sql("ERASE DEVICE 'gone' WAIT", "other")
        assert any(path.is_file() for path in spill_dir.rglob("*"))

        erased = pool.submit(small.sql, "ERASE DEVICE 'b' WAIT", "fleet")
        wait_until("it waits", lambda: any("has spill files" in line for line in small.output))
        connection.execute("CLOSE idle")
        erased.result()


@contextlib.contextmanager
def memory_cgroup(limit_bytes):
    """Yields the directory of a new cgroup with this limit, or skips the test."""
    parent = own_cgroups().get("memory")
    if parent and os.access(parent, os.W_OK):
        cgroup = pathlib.Path(tempfile.mkdtemp(prefix="alluvium-test-", dir=parent))
        limit = cgroup / "memory.limit_in_bytes"
    else:
        cgroup = pathlib.Path(create_cgroup())
        limit = cgroup / "memory.max"

    try:
        if not limit.exists():
            pytest.skip("needs a cgroup with the memory controller")
        limit.write_text(str(limit_bytes))
        yield cgroup
    finally:
        cgroup.rmdir()


@pytest.mark.slow
@pytest.mark.serial
def test_node_with_64_cores_is_not_killed_in_the_pod_of_the_chart(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "bench")
    from suite import server
    from suite.context import Build, Context
    from suite.fleet import FleetLines
    from suite.node import Node
    from suite.scale.core_case import DEVICES, LOAD_ROWS, peak_under_load

    monkeypatch.setattr(server, "BENCH", BENCH)
    context = Context(types.SimpleNamespace(serve_flag=[]), [Build("alluvium", BINARY)], tmp_path)
    lines = FleetLines(BINARY, tmp_path, DEVICES, [LOAD_ROWS] * 2)

    # The node derives memory_bytes from the limit of its cgroup.
    with memory_cgroup(2048 * MIB) as cgroup, Node(context, "--cores=64") as node:
        command = ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', cgroup, *node.configure()]
        node.configure = lambda: command
        node.start()
        peak_mib, errors = peak_under_load(node, lines, DEVICES)
        node.ensure_running()

    print(f"the peak was {peak_mib:.0f} MiB, with {len(errors)} failed requests")
    assert peak_mib <= 0.8 * 2048
