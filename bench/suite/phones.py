"""The table of the simulator's phones, for cases that store the same rows in several ways."""

from pathlib import Path

from suite.compare.suites import FLEET_TABLES, FLEET_TAGS
from suite.fleet import simulate
from suite.server import DATABASE, Client

# The DuckDB type of each column.
COLUMNS: dict[str, str] = {"time": "TIMESTAMP"} | FLEET_TABLES["phone"]
# A phone sometimes has no position.
NULLABLE = ["lat", "lon"]
# A query in every dialect, whose row depends on the times, a tag and each type of field.
CHECKSUM = """SELECT count(*) AS n, count(DISTINCT device_id) AS devices, sum(steps) AS total_steps,
    sum(cpu_temp) AS total_temp, sum(CASE WHEN charging THEN 1 ELSE 0 END) AS on_charger,
    sum(CASE WHEN time < '2026-01-01 00:00:05' THEN 1 ELSE 0 END) AS early FROM phone"""


def simulate_phones(binary: Path, path: Path, devices: int, rows: int) -> Path:
    """Writes `rows` lines to `path`, and returns it."""
    simulate(binary, path, min(devices, rows), rows, "--kinds", "phone")
    return path


def create_phone_table(node: Client) -> None:
    """Creates the table, so that its tags and types do not depend on the format of the rows."""
    cells = (f"{name} {'TAG' if name in FLEET_TAGS else kind}" for name, kind in COLUMNS.items())
    node.request("POST", "/sql", q=f"CREATE DATABASE IF NOT EXISTS {DATABASE}")
    node.sql(f"CREATE TABLE phone ({', '.join(cells)})")
