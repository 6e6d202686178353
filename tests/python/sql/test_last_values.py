"""`latest()` for a fleet that exceeds the last-value cache reads a file instead of the history."""

import pyarrow.parquet
import pytest

from harness.server import Server

DEVICES = 300
DAY_S = 86_400
START_S = 1_767_225_600


class Fleet:
    """The rows of the table `m` by device and day, and the server that stores them."""

    def __init__(self, server):
        self.server, self.rows = server, {}

    def report(self, day):
        """Writes and flushes one day. Each day, ten more devices fall silent."""
        rows = {(f"device-{n:04}", day): n * 100 + day for n in range(10 * day, DEVICES)}
        lines = [f"m,device_id={d} v={v}i {START_S + day * DAY_S}" for (d, _), v in rows.items()]
        response = self.server.request("/write", "\n".join(lines), db="default", precision="s")
        assert response[0] == 204
        self.rows |= rows
        self.server.sql("FLUSH")

    def forget(self, is_gone):
        self.rows = {key: v for key, v in self.rows.items() if not is_gone(*key)}

    def expected(self):
        return {device: v for (device, _), v in sorted(self.rows.items())}

    def check(self, column="v"):
        for sql in (
            f"SELECT device_id, {column} AS v FROM latest(m)",
            f"SELECT device_id, last_value({column} ORDER BY time) AS v FROM m GROUP BY 1",
        ):
            rows = self.server.sql(sql)
            assert sorted((r["device_id"], r["v"]) for r in rows) == sorted(self.expected().items())

    def stored(self):
        """Returns the contents of the last-value files, as read by pyarrow."""
        paths = self.server.data_dir.rglob("*.last")
        rows = [row for path in paths for row in pyarrow.parquet.read_table(path).to_pylist()]
        return sorted((row["device_id"], row["v"]) for row in rows)


@pytest.fixture
def fleet(tmp_path):
    server = Server(tmp_path / "data", "--shards", 2, "--last-cache-bytes", 1024)
    fleet = Fleet(server)
    try:
        for day in range(4):
            fleet.report(day)
        server.sql("COMPACT")
        yield fleet
    finally:
        server.kill()


def test_latest_survives_a_kill_and_needs_no_data_file(fleet):
    server = fleet.server
    assert fleet.stored() == sorted(fleet.expected().items())
    assert server.sql("SELECT sum(rows) AS n FROM system.files") == [{"n": len(fleet.rows)}]
    server.kill()
    assert server.run("doctor", server.data_dir).returncode == 0
    assert ".last" not in server.run("inspect", "manifest", server.data_dir).stdout
    for path in server.data_dir.rglob("*.parquet"):
        path.write_bytes(bytes(path.stat().st_size))
    server.start()
    fleet.check()


def test_latest_follows_deletes_erasure_and_a_renamed_column(fleet):
    server = fleet.server
    server.sql("DELETE FROM m WHERE device_id < 'device-0100' AND time >= '2026-01-03'")
    fleet.forget(lambda device, day: device < "device-0100" and day >= 2)
    fleet.check()

    server.sql("ERASE DEVICE 'device-0005', 'device-0200' WAIT")
    fleet.forget(lambda device, _: device in ("device-0005", "device-0200"))
    fleet.check()
    for path in server.data_dir.rglob("*.last"):
        assert b"device-0005" not in path.read_bytes() and b"device-0200" not in path.read_bytes()

    server.sql("ALTER TABLE m RENAME COLUMN v TO w")
    fleet.check("w")
