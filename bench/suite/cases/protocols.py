"""Flight, PostgreSQL and InfluxQL against SQL over HTTP.

Real clients read a whole table, and then one hour of one device at a time. They take turns on open
connections, and must return the same number of rows. The times include decoding.
"""

import datetime
import json
import urllib.parse

from suite.context import Case
from suite.fleet import SECOND_NS, START_NS, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError, expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, take_turns, timed

START = datetime.datetime.fromtimestamp(START_NS // SECOND_NS, datetime.UTC)
HOUR = (START, START + datetime.timedelta(hours=1))
ALL_ROWS = "SELECT * FROM m"
ONE_DEVICE = "SELECT time, v FROM m WHERE device_id = {} AND time >= {} AND time < {}"
RATIOS = [("flight", "http_arrow"), ("postgres_prepared", "http_sql"), ("influxql", "http_sql")]


def generate_table(rows, devices):
    """Yields one line per device and minute."""
    for n in range(rows):
        time_ns = START_NS + n // devices * 60 * SECOND_NS
        yield f"m,device_id=device-{n % devices} v={n % 997 / 8},n={n}i {time_ns}"


def get(node, path, **parameters):
    """Returns a response whose body has not been read, so that it can be decoded as it arrives."""
    node.connection.request("GET", f"{path}?db={DATABASE}&{urllib.parse.urlencode(parameters)}")
    response = node.connection.getresponse()
    expect(f"the status of {path}", response.status, 200)
    return response


def time_clients(clients, rounds):
    """Returns the median seconds of each client. A client returns the number of its rows."""

    def fetch(name, index):
        seconds, count = timed(clients[name], index)
        if not count:
            raise BenchmarkError(f"{name} returned no rows")
        return seconds, count

    return medians(take_turns(clients, fetch, rounds, warm_up=max(1, rounds // 10)))


def time_all_rows(node, rounds):
    # Other cases do not need PyArrow.
    import pyarrow.flight

    def http_arrow(_):
        response = get(node, "/sql", q=ALL_ROWS, format="arrow")
        rows = pyarrow.ipc.open_stream(response).read_all().num_rows
        response.read()
        return rows

    def flight(_):
        ticket = json.dumps({"database": DATABASE, "sql_query": ALL_ROWS})
        return client.do_get(pyarrow.flight.Ticket(ticket)).read_all().num_rows

    # The server may have closed the idle connection.
    node.connection.close()
    with pyarrow.flight.connect(f"grpc://{node.address}") as client:
        return time_clients({"http_arrow": http_arrow, "flight": flight}, rounds)


def time_one_device(node, devices, rounds):
    def one_device(index):
        times = (f"'{time:%Y-%m-%dT%H:%M:%SZ}'" for time in HOUR)
        return ONE_DEVICE.format(f"'device-{index % devices}'", *times)

    def http_sql(index):
        return len(json.load(get(node, "/sql", q=one_device(index), format="json")))

    def influxql(index):
        response = json.load(get(node, "/query", q=one_device(index)))
        return len(response["results"][0]["series"][0]["values"])

    def postgres_prepared(index):
        sql = ONE_DEVICE.format("%s", "%s", "%s")
        values = [f"device-{index % devices}", *HOUR]
        return len(postgres.execute(sql, values, prepare=True).fetchall())

    clients = {"http_sql": http_sql, "postgres_prepared": postgres_prepared, "influxql": influxql}
    with node.postgres() as postgres:
        return time_clients(clients, rounds)


def measure(context):
    arguments = context.arguments
    with start_node(context, "--pg-listen=127.0.0.1:0") as node:
        with step(f"loading {arguments.rows:,} rows"):
            lines = generate_table(arguments.rows, arguments.devices)
            node.load(write_lines(context.directory / "lines.lp", lines))
            node.compact()

        with step("timing queries"):
            seconds = time_all_rows(node, arguments.rounds)
            seconds |= time_one_device(node, arguments.devices, 100 * arguments.rounds)

    ratios = {f"{name}_to_{base}": seconds[name] / seconds[base] for name, base in RATIOS}
    return {"rows": arguments.rows, "seconds": seconds, **ratios}


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of the table", 5_000_000),
        number("--devices", "devices", 1000),
        number("--rounds", "runs of the large query; the small one runs 100 times as often", 9),
    ],
    needs_packages=True,
)
