"""The time of a DELETE and an UPDATE that save their rows, against an INSERT … SELECT of them.

Each large statement covers a whole compacted table, and is then undone. The small ones delete one
row each, by device and time. With `--against` release 0.3, that binary takes turns at those.

    delete_to_insert, update_to_insert   the large statements to the INSERT … SELECT
    one_row_to_baseline                  the DELETE of one row to that of --against
"""

import contextlib

from suite.context import Case, Context
from suite.node import Node, start_node
from suite.options import number
from suite.phones import CHECKSUM, simulate_phones
from suite.process import expect
from suite.progress import step
from suite.timing import median_figures, medians, take_turns

LARGE = {
    "insert": "INSERT INTO copied SELECT * FROM phone",
    "delete": "DELETE FROM phone",
    "update": "UPDATE phone SET battery_pct = battery_pct + 1",
}


def time_large(node: Node, name: str, rows: int) -> tuple[dict[str, float], object]:
    """Times one statement and its undo. Returns them with the checksum of the table afterwards."""
    if name == "insert":
        node.sql("CREATE TABLE copied AS SELECT * FROM phone LIMIT 0")
    node.compact()
    figures = {"seconds": node.sql(LARGE[name])[0]}

    if name == "insert":
        expect("the copied rows", node.count("copied"), rows)
        node.sql("DROP TABLE copied PURGE")
    else:
        [entry] = node.rows('SELECT undo, "rows" FROM system.dropped')
        expect(f"the rows that {name} has saved", entry["rows"], rows)
        figures["undo_seconds"] = node.sql(entry["undo"])[0]
    return figures, node.rows(CHECKSUM)


def time_small(nodes: list[Node], deletes: int) -> list[float]:
    """Returns the median seconds that each node takes to delete one row."""
    keys = nodes[0].rows(
        f"SELECT device_id, time::BIGINT AS ns FROM phone ORDER BY time, device_id LIMIT {deletes}"
    )

    def delete(node: Node, index: int) -> tuple[float, None]:
        key = keys[index]
        row = f"device_id = '{key['device_id']}' AND time = to_timestamp_nanos({key['ns']})"
        node.wait_until_idle(interval_s=0.05)
        return node.sql(f"DELETE FROM phone WHERE {row}")[0], None

    seconds = medians(take_turns(nodes, delete, len(keys)))
    return [seconds[node] for node in nodes]


def measure(context: Context) -> dict[str, object]:
    arguments = context.arguments
    rows = arguments.rows
    with context.scratch() as scratch, contextlib.ExitStack() as cleanup:
        with step(f"loading {rows:,} rows"):
            path = scratch.directory / "phone.lp"
            lines = simulate_phones(context.build.binary, path, arguments.devices, rows)
            nodes = [
                cleanup.enter_context(start_node(scratch, build=b)) for b in context.builds[:2]
            ]
            for node in nodes:
                node.load(lines)
                node.compact()

        with step("timing large statements"):
            turns = take_turns(
                list(LARGE), lambda name, _: time_large(nodes[0], name, rows), arguments.rounds
            )

        with step("deleting single rows"):
            nodes[0].compact()
            small = time_small(nodes, arguments.deletes)
            for node in nodes:
                expect("the remaining rows", node.count("phone"), rows - arguments.deletes)

    large = {name: median_figures(own) for name, own in turns.items()}
    result: dict[str, object] = {
        "rows": rows,
        **large,
        "delete_to_insert": large["delete"]["seconds"] / large["insert"]["seconds"],
        "update_to_insert": large["update"]["seconds"] / large["insert"]["seconds"],
        "one_row_ms": 1000 * small[0],
    }
    if len(small) > 1:
        result["one_row_to_baseline"] = small[0] / small[1]
    return {context.label(context.build): result}


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of the table", 1_000_000),
        number("--devices", "simulated devices", 1000),
        number("--deletes", "deletes of one row", 40),
        number("--rounds", "runs of each large statement", 3),
    ],
    compares_builds=True,
)
