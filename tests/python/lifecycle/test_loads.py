"""After a load, a node becomes as small on disk as after `COMPACT`, without that statement."""

import itertools
import time

import pytest

from harness.server import Server

DEVICES = 100
DAYS = 30
DAY_S = 86_400
START_S = 1_767_225_600
SETTLE_TIMEOUT_S = 120


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path / "data", "--shards", 1, "--flush-bytes", "4MiB")
    yield server
    server.kill()


def write(server, lines):
    assert server.request("/write", "\n".join(lines), db="default", precision="s")[0] == 204


def line(device, second):
    return f"m,device_id=d{device} v={(device * 7 + second // 400) % 90 / 2} {START_S + second}"


def disk_bytes(server, pattern):
    def size(path):
        try:
            return path.stat().st_size
        except FileNotFoundError:
            return 0

    return sum(map(size, server.data_dir.glob(pattern)))


def files(server):
    """Returns the number, the lowest level, the rows and the bytes of the files of the load."""
    columns = "count(*) AS n, min(level) AS level, sum(rows) AS rows, sum(bytes) AS bytes"
    return server.sql(f"SELECT {columns} FROM system.files WHERE \"table\" = 'm'")[0]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["by time", "by device"])
def test_backfill_is_compacted_while_live_writes_continue(server, order):
    seconds = range(0, DAYS * DAY_S, 400)
    rows = [(device, second) for second in seconds for device in range(DEVICES)]
    if order == "by device":
        rows.sort()
    for start in range(0, len(rows), 10_000):
        write(server, itertools.starmap(line, rows[start : start + 10_000]))
    assert disk_bytes(server, "shards/*/wal/*") > 4 << 20

    def is_settled():
        state = files(server)
        is_compacted = (state["n"], state["rows"]) == (DAYS, len(rows)) and state["level"] > 0
        return is_compacted and disk_bytes(server, "shards/*/wal/*") < 4 << 20

    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    live_rows = 0
    while not is_settled():
        assert time.monotonic() < deadline, files(server)
        write(server, [f"live,device_id=d0 v=1 {START_S + DAYS * DAY_S + live_rows}"])
        live_rows += 1
        time.sleep(0.2)

    assert server.sql("SELECT count(*) AS n FROM system.files WHERE \"table\" = 'live'") == [
        {"n": 1}
    ]
    settled_bytes = files(server)["bytes"]
    server.sql("COMPACT")
    assert settled_bytes <= 1.2 * files(server)["bytes"]

    server.kill()
    server.start()
    assert server.sql("SELECT count(*) AS n FROM m") == [{"n": len(rows)}]
    assert server.sql("SELECT count(*) AS n FROM live") == [{"n": live_rows}]
