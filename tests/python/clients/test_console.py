"""Tests the web console: its committed bundle, and its pages in Chromium against real servers.

Every browser test also fails on a logged error, a CSP violation or a request to another host.
"""

import gzip
import hashlib
import re
import subprocess
import sys
import time

import duckdb
import pytest
from playwright.sync_api import expect

from harness import ROOT
from harness import browser as chromium
from harness.browser import HOSTILE, Console, sensor_lines, slow, write
from harness.dev_cluster import DevCluster

CONSOLE = ROOT / "server/console"
SERVED_FILES = ["index.html", "console.js", "console.css", "icon.svg", "map.js"]
ENDLESS_SQL = "SELECT max(value % 7) FROM range(1000000000000)"


@pytest.fixture
def console(browser, server):
    console = Console(browser, server.url)
    yield console
    console.close()


def drag_across(page, locator):
    box = locator.bounding_box()
    y = box["y"] + box["height"] / 2
    page.mouse.move(box["x"] + box["width"] * 0.4, y)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] * 0.95, y, steps=3)
    page.mouse.up()


def test_bundle_is_current_and_small():
    files = [CONSOLE / name for name in ("build.js", "package.json", "package-lock.json")]
    files += [CONSOLE / "tsconfig.json"]
    files += [path for name in ("src", "static", "dist") for path in (CONSOLE / name).rglob("*")]
    actual = {
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(CONSOLE)}"
        for path in files
        if path.is_file() and path.name != "SHA256SUMS"
    }
    recorded = set((CONSOLE / "dist/SHA256SUMS").read_text().splitlines())
    assert actual == recorded, (
        "console/dist is stale; run in server/console/: npm ci && npm run build"
    )
    sizes = {n: len(gzip.compress((CONSOLE / "dist" / n).read_bytes())) for n in SERVED_FILES}
    # The map is loaded on demand.
    assert sizes.pop("map.js") <= 300_000
    assert sum(sizes.values()) <= 300_000


def test_device_page_updates_when_rows_arrive(server, console):
    write(server, sensor_lines("s1"))
    with console.page.expect_response("**/api/v1/tail?*"):
        page = console.open("devices", device="s1")
    points = page.locator(".stats dd").last
    expect(points).to_have_text("120")

    for total in ("121", "122"):
        write(server, [f"sensor,device_id=s1 celsius=21 {int(time.time()) + int(total) - 130}"])
        expect(points).to_have_text(total)

    with page.expect_event("requestfailed", lambda request: "/tail" in request.url):
        console.button("Live").click()


@pytest.mark.smoke
def test_empty_database_leads_from_a_write_to_a_chart(console):
    page = console.open()
    console.link("Write from the browser").click()
    expect(page.get_by_role("heading", name="Write your first points")).to_be_visible()
    console.button("Insert example").click()
    console.button("Write to default").click()
    console.link("View devices").click()
    console.link("kitchen").click()
    console.link("Open as SQL").click()
    expect(console.editor).to_contain_text("device_id = 'kitchen'")
    expect(page.locator(".legend")).to_contain_text("22.4")
    console.link("Cluster").click()
    expect(page.get_by_label("Health")).to_contain_text("Healthy")


@slow
def test_files_are_served_compressed_with_a_strict_policy(server):
    for name in SERVED_FILES:
        path, expected = "/" + name.removesuffix("index.html"), CONSOLE / "dist" / name
        assert server.request(path)[2] == expected.read_bytes()
        _, headers, body = server.request(path, headers={"Accept-Encoding": "gzip, br"})
        assert gzip.decompress(body) == expected.read_bytes()
        policy = headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy and "unsafe" not in policy
        assert server.request(path, headers={"If-None-Match": headers["ETag"]})[0] == 304


@slow
def test_editor_completes_names_underlines_errors_and_keeps_history(server, console):
    write(server, sensor_lines("a"))
    page = console.open("query")
    expect(page.get_by_role("complementary")).to_contain_text("120 rows")
    console.assert_accessible()
    for typed, completion in [("SELECT * FROM sen", "sensor"), ("SELECT cel", "celsius")]:
        console.editor.press("Control+a")
        console.editor.press_sequentially(typed)
        expect(page.get_by_role("option", name=completion)).to_be_visible()

    console.run("SELECT time,\n  '😀', nope FROM sensor")
    expect(page.get_by_role("alert")).to_contain_text("column 'nope' not found")
    expect(page.locator(".cm-lintRange-error")).to_have_text("nope")
    console.assert_accessible()
    console.allow_errors("status of 400")

    console.run("SELECT avg(celsius) AS mean FROM sensor")
    expect(page.get_by_role("cell", name="22.0")).to_be_visible()
    console.button("Explain").click()
    expect(page.locator(".plan li li summary", has_text="ShardScanExec")).to_contain_text(
        "120 rows"
    )
    console.assert_accessible()

    page.reload()
    console.button("History").click()
    page.get_by_role("link", name=re.compile("^SELECT avg")).click()
    expect(page.get_by_role("cell", name="22.0")).to_be_visible()


@slow
def test_editor_runs_the_statement_at_the_cursor(server, console):
    write(server, sensor_lines("a"))
    page = console.open("query")
    value = page.locator(".grid tbody td").nth(1)
    script = """SELECT 'a;b' AS "c;"; -- one; two
/* ; */ DROP TABLE sensor;
SELECT count(*)

FROM sensor;;
-- The last one.
SELECT 7; SELECT nope FROM sensor;
"""
    console.run(script)
    expect(page.locator(".cm-lintRange-error")).to_have_text("nope")
    console.allow_errors("status of 400")

    def move_to(line, key="Home"):
        for step in ("Control+Home", *["ArrowDown"] * (line - 1), key):
            console.editor.press(step)

    for line, key, expected in [(1, "End", "a;b"), (4, "Home", "120"), (6, "End", "7")]:
        move_to(line, key)
        console.editor.press("Control+Enter")
        expect(value).to_have_text(expected)
    expect(page.locator(".cm-currentStatement")).to_have_text("SELECT 7;")
    console.assert_accessible()

    move_to(5, "End")
    console.button("Explain").click()
    expect(page.locator(".plan")).to_be_visible()
    console.button("Run").click()
    expect(value).to_have_text("120")

    # The link has one statement, and the tab keeps the others.
    assert "DROP" not in page.url
    page.reload()
    expect(value).to_have_text("120")
    expect(console.editor).to_contain_text("DROP TABLE sensor")
    console.link("Show recent rows").click()
    expect(console.editor).not_to_contain_text("DROP")


@slow
def test_categories_are_charted_as_bars(server, console):
    sql = "SELECT * FROM (VALUES ('z', 30), ('a', -10), ('m', NULL), ('b', 15)) t(model, kmh)"
    page = console.open("query", q=sql, view="chart")
    rows = page.get_by_role("region", name="Chart of the result").locator("tbody tr")
    expect(rows).to_have_text(["z30", "a-10", "mNULL", "b15"])
    longest, negative, half = (bar.bounding_box() for bar in page.locator(".bar").all())
    assert longest["width"] == pytest.approx(2 * half["width"], abs=1)
    assert negative["x"] + negative["width"] == pytest.approx(longest["x"], abs=1)
    console.assert_accessible()

    console.run("SELECT value AS hour, value * 2 AS n FROM range(150) ORDER BY 1")
    expect(page.get_by_text("Showing the first 100 of 150 rows")).to_be_visible()
    expect(rows.get_by_role("rowheader")).to_have_text([str(hour) for hour in range(100)])


@slow
def test_legend_says_which_point_its_number_is(server, console):
    write(server, [f"m,device_id=a v={v} {1767225600 + 600 * n}" for n, v in enumerate([41, 137])])
    bounds = {"from": "2026-01-01T00:00:00Z", "to": "2026-01-01T00:30:00Z"}
    page = console.open("devices", device="a", **bounds)
    expect(page.locator(".legend")).to_have_text("5s average last point: 137")
    page.locator(".u-over").hover(position={"x": 2, "y": 20})
    expect(page.locator(".legend")).to_have_text("5s average at 00:00:00: 41")


@slow
def test_times_are_in_the_zone_of_the_browser_until_utc_is_chosen(browser, server):
    # The second row is in summer time.
    lines = "m,device_id=a v=1 1767225600123456789\nm,device_id=a v=2 1782864000000000000"
    assert server.request("/write", lines)[0] == 204
    console = Console(browser, server.url, timezone_id="America/St_Johns")
    page = console.open("query", q="SELECT time FROM m WHERE time BETWEEN $from AND $to ORDER BY 1")
    zone, times = page.get_by_label("Show times in"), page.locator(".grid td.time")
    expect(zone).to_have_value("America/St_Johns")
    expect(page.locator(".facts")).to_contain_text("2025-12-31 20:30:00 UTC-3:30")

    page.get_by_label("Time range").select_option("Custom range…")
    page.get_by_label("From (America/St_Johns)").fill("2025-12-31T20:29")
    page.get_by_label("To (America/St_Johns)").fill("2026-06-30T21:31")
    console.button("Apply").click()
    local = ["2025-12-31T20:30:00.123456789-03:30", "2026-06-30T21:30:00-02:30"]
    expect(times).to_have_text(local)
    expect(page).to_have_url(re.compile("from=2025-12-31T23%3A59.*to=2026-07-01T00%3A01"))

    zone.select_option("UTC")
    page.reload()
    expect(times).to_have_text(["2026-01-01T00:00:00.123456789Z", "2026-07-01T00:00:00Z"])

    zone.select_option("America/St_Johns")
    for column, expected in [("time", "06-30 21:30"), ("time::DATE", "07-01 00:00")]:
        console.open("query", q=f"SELECT {column} AS t, v FROM m", view="chart").reload()
        page.locator(".u-over").hover(position={"x": 900, "y": 20})
        expect(page.locator(".chart-time")).to_have_text(f"2026-{expected}:00 UTC-2:30")
    console.close()


@slow
def test_values_are_exact_on_the_page_and_in_downloads(server, console, tmp_path):
    line = 'm big=9007199254740993i,high=18446744073709551615u,text="a,\\"b",blank="" '
    assert server.request("/write", line + "1767225600123456789")[0] == 204
    page = console.open("query", q="SELECT time, big, high, text, blank, NULL AS missing FROM m")
    values = ["2026-01-01T00:00:00.123456789Z", "9007199254740993", "18446744073709551615", 'a,"b']
    expect(page.locator(".grid tbody td")).to_have_text(["1", *values, "", "NULL", ""])
    console.assert_accessible()
    for name in ("CSV", "Parquet"):
        with page.expect_download() as download:
            console.button(name).click()
        path = tmp_path / download.value.suggested_filename
        download.value.save_as(path)
        assert duckdb.sql(f"SELECT big, text FROM '{path}'").fetchall() == [(2**53 + 1, 'a,"b')]


@slow
def test_link_does_not_change_data_until_run_is_pressed(server, console):
    write(server, sensor_lines("a"))
    page = console.open("query", q="DROP TABLE sensor")
    expect(page.get_by_text("This statement changes data")).to_be_visible()
    assert len(server.sql("SHOW TABLES")) == 1
    console.button("Run").click()
    expect(page.get_by_text("No tables")).to_be_visible()
    console.allow_errors("status of 405")


@slow
def test_irreversible_statement_runs_only_after_a_confirmation(server, console):
    write(server, sensor_lines("a") + sensor_lines("b", minutes=7))
    page = console.open("query")
    dialog = page.get_by_role("dialog", name="Remove data?")
    count = "SELECT count(*) AS n FROM sensor"

    # The focus is on Cancel.
    for key in ("Enter", "Escape"):
        console.run("DELETE FROM sensor WHERE device_id = 'b'")
        expect(dialog).to_contain_text("DELETE removes 7 rows")
        console.assert_accessible()
        page.keyboard.press(key)
        expect(dialog).to_have_count(0)
        expect(page.get_by_text("The statement has not run")).to_be_visible()
        assert server.sql(count) == [{"n": 127}]

    console.button("Run").click()
    console.button("Remove").click()
    expect(page.locator(".grid tbody td").nth(1)).to_have_text("7")
    expect(page.get_by_text("can be undone with UNDROP 1")).to_be_visible()
    assert server.sql(count) == [{"n": 120}]

    # A confirmation holds for one run.
    console.button("Run").click()
    expect(dialog).to_contain_text("DELETE removes 0 rows")
    page.keyboard.press("Escape")

    console.run("DELETE FROM sensor PURGE")
    expect(page.get_by_role("dialog", name="Remove data permanently?")).to_be_visible()


@slow
def test_range_and_refresh_are_in_the_url_and_apply_to_the_query(server, console):
    write(server, sensor_lines("a", minutes=10) + sensor_lines("b", minutes=7, ago_s=7200))
    page = console.open("query", q="SELECT count(*) FROM sensor WHERE time BETWEEN $from AND $to")
    count = page.locator(".grid tbody td").nth(1)
    expect(count).to_have_text("17")
    page.get_by_label("Time range").select_option("Last hour")
    page.get_by_label("Auto-refresh").select_option("Every 2s")
    page.reload()
    expect(count).to_have_text("10")
    write(server, [*sensor_lines("c", minutes=2), "sensor celsius=1 1767225600"])
    expect(count).to_have_text("12")
    page.get_by_label("Time range").select_option("Custom range…")
    page.get_by_label("From (UTC)").fill("2025-12-31T23:59")
    page.get_by_label("To (UTC)").fill("2026-01-01T00:01")
    console.button("Apply").click()
    expect(count).to_have_text("1")


@slow
@pytest.mark.serial
def test_million_rows_are_paged_and_a_chart_of_100_000_points_is_interactive(console):
    sql = "SELECT to_timestamp(1767225600 + value) AS time, value % 997 AS v FROM range(1000000)"
    page = console.open("query", q=f"{sql} ORDER BY value")
    expect(page.get_by_text("Showing rows 1 to 100,000 of a larger result")).to_be_visible()
    console.button("Next").click()
    expect(page.get_by_text("Showing rows 100,001 to 200,000")).to_be_visible()
    page.get_by_label("Rows").evaluate("(grid) => (grid.scrollTop = grid.scrollHeight)")
    expect(page.get_by_role("cell", name="200000", exact=True)).to_be_visible()
    assert page.get_by_role("row").count() < 100

    console.button("Chart").click()
    plot = page.locator(".u-over")
    plot.hover()
    expect(page.locator(".chart-time")).to_contain_text("2026-01-02")
    # Each step waits for the next frame, so this is the time from input to picture.
    frames_ms = plot.evaluate("""async (plot) => {
        const { left, top, width } = plot.getBoundingClientRect(), times = [];
        for (let step = 1; step < 50; step++) {
            const started = performance.now();
            const position = { clientX: left + width * step / 50, clientY: top + 9 };
            plot.dispatchEvent(new MouseEvent("mousemove", position));
            await new Promise(requestAnimationFrame);
            times.push(performance.now() - started);
        }
        return times.sort((a, b) => a - b);
    }""")
    print(f"hover: median {frames_ms[24]:.0f} ms, maximum {frames_ms[-1]:.0f} ms")
    assert frames_ms[24] < 100
    drag_across(page, plot)
    expect(console.button("Reset zoom")).to_be_visible()
    plot.hover(position={"x": 1, "y": 99})
    expect(page.locator(".chart-time")).to_contain_text("2026-01-02 14:")


@slow
def test_queries_can_be_cancelled_and_killed(browser, server, console):
    def states():
        return [q["state"] for q in server.sql("SHOW QUERIES") if q["sql"] == ENDLESS_SQL]

    cluster = Console(browser, server.url)
    running = cluster.open("cluster").get_by_role("row").filter(has_text=ENDLESS_SQL)
    page = console.open("query", q=ENDLESS_SQL)
    expect(running).to_be_visible()
    console.button("Cancel").click()
    expect(page.get_by_text("The query was cancelled.")).to_be_visible()
    expect(running).to_be_hidden()
    assert "running" not in states()

    console.button("Run").click()
    running.get_by_role("button", name="Kill").click()
    expect(page.get_by_role("alert")).to_contain_text("killed")
    console.allow_errors("status of 499")
    cluster.close()


@slow
def test_fleet_is_searched_sorted_and_paged(server, console):
    lines = [line for n in range(60) for line in sensor_lines(f"d{n:02}", minutes=2 + n)]
    write(server, lines + sensor_lines("lost", minutes=3, ago_s=3 * 86_400))
    page = console.open("devices")
    names = page.get_by_role("table").get_by_role("link")
    expect(page.get_by_text("1–50 of 61")).to_be_visible()
    console.assert_accessible()
    console.button("Next").click()
    expect(names).to_have_text([f"d{n}" for n in range(50, 60)] + ["lost"])
    console.button("Device").click()
    expect(names.first).to_have_text("lost")
    page.get_by_label("Search devices").fill("D1")
    expect(names).to_have_text([f"d{n}" for n in range(19, 9, -1)])
    page.get_by_label("Search devices").fill("")
    console.button("Silent").click()
    expect(names).to_have_text(["lost"])
    page.get_by_label("Time without data").select_option(label="Silent after 7 days")
    expect(page.get_by_text("No matching devices")).to_be_visible()
    page.get_by_label("Time without data").select_option(label="Silent after 1 day")
    names.click()
    console.button("Show all its data").click()
    expect(page.get_by_role("img", name="Chart of celsius")).to_be_visible()


@slow
def test_device_page_marks_anomalies_forecasts_and_zooms(server, console):
    write(server, sensor_lines("a", minutes=300, spike_at=200))
    page = console.open("devices", device="a", range="6h")
    celsius, count = (page.locator("section", has_text=name) for name in ("celsius", "count"))
    expect(celsius).to_contain_text("1 anomaly")
    expect(count.locator(".legend")).to_have_text("1m average last point: 299")
    console.button("Forecast").click()
    expect(count.locator(".legend")).to_contain_text("forecast")
    console.assert_accessible()
    drag_across(page, celsius.locator(".u-over"))
    expect(page).to_have_url(re.compile("from=.*to="))


@slow
def test_series_of_one_device_are_not_averaged_together(server, console):
    start = int(time.time()) - 3600
    lines = [
        f"probe,device_id=a,site=lab,kind={kind} value={value} {start + 60 * i}"
        for kind, value in [("celsius", 20), ("pascal", 1000)]
        for i in range(60)
    ]
    write(server, lines)
    page = console.open("devices", device="a")
    legend = page.locator(".legend button")
    expect(legend).to_have_text(
        ["celsius · 5m average last point: 20", "pascal · 5m average last point: 1,000"]
    )
    expect(page.locator(".chip")).to_have_text(["site lab"])
    console.button("Forecast").click()
    expect(legend.filter(has_text="forecast")).to_have_count(2)
    console.link("Open as SQL").click()
    expect(console.editor).to_be_visible()
    expect(legend).to_have_count(4)


@slow
def test_schema_charts_an_old_field_that_is_a_tag_of_another_table(server, console):
    write(server, ["battery level=80 1500000000", "logs,level=info n=1 1500000000"])
    page = console.open("query")
    expect(page.locator(".facts")).to_contain_text("2017-07-14")
    page.get_by_title("Chart level").click()
    expect(page.locator(".legend")).to_have_text("level last point: 80")


@slow
def test_creating_or_choosing_a_database_keeps_the_statement(console):
    page = console.open("query")
    console.run("CREATE DATABASE apps WITH (routing_tag = 'host')")
    database = page.get_by_label("Database", exact=True)
    expect(database).to_contain_text("apps")
    expect(database).to_have_value("default")
    console.run("SELECT 42")
    database.select_option("apps")
    expect(page.get_by_role("cell", name="42")).to_be_visible()


@slow
def test_every_retention_policy_can_be_chosen(server, console):
    server.request("/write", "earlier v=1", db="d")
    server.request(
        "/query", "", q="CREATE RETENTION POLICY p ON d DURATION 9d REPLICATION 1 DEFAULT"
    )
    server.request("/write", "later v=1", db="d")
    page = console.open("query")
    for name, table in [("d/p", "later"), ("d/autogen", "earlier"), ("d", "later")]:
        page.get_by_label("Database", exact=True).select_option(name)
        expect(page.get_by_text(table, exact=True).first).to_be_visible()


@slow
def test_hostile_names_are_displayed_as_text(server, console):
    write(server, sensor_lines(HOSTILE))
    page = console.open("devices")
    console.link(HOSTILE).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(HOSTILE)
    expect(page.get_by_role("img", name="Chart of celsius")).to_be_visible()
    console.open("query", q="SELECT time, device_id, celsius FROM sensor")
    expect(page.get_by_role("cell", name=HOSTILE).first).to_be_visible()
    console.button("Chart").click()
    expect(page.locator(".legend")).to_contain_text(HOSTILE)
    console.run('SELECT "<img src=x onerror=alert(1)>" FROM sensor')
    expect(page.get_by_role("alert")).to_contain_text("<img src=x onerror=alert(1)>")
    console.open("write").get_by_label("Lines", exact=True).fill(HOSTILE)
    console.button("Write to default").click()
    expect(page.get_by_role("region", name="Recently rejected")).to_contain_text(HOSTILE)
    expect(page.locator("main img")).to_have_count(0)
    console.allow_errors("status of 400")


@slow
def test_write_page_reports_each_line_and_its_snippets_work(server, console):
    page = console.open("write")
    page.get_by_label("Lines", exact=True).fill('m v=1 1\n\n# note\nm v="text" 2\nm v=3 3')
    console.button("Write to default").click()
    rows = page.get_by_label("Result of each line").locator("tbody tr")
    expect(rows).to_have_text([re.compile(p) for p in ("1Stored", "4Rejected.*float", "5Stored")])
    console.assert_accessible()
    console.allow_errors("status of 400")

    console.context.grant_permissions(["clipboard-read", "clipboard-write"])
    for client, interpreter in [("curl", "bash"), ("Python", sys.executable)]:
        console.button(client).click()
        console.button("Copy").click()
        expect(console.button("Copied")).to_be_visible()
        code = page.evaluate("navigator.clipboard.readText()")
        subprocess.run([interpreter, "-c", code], check=True)
    assert server.sql("SELECT count(*) AS n FROM sensor") == [{"n": 2}]


@slow
def test_preview_shows_the_rows_of_a_message_and_its_url_stores_them(server, console):
    page = console.open("write")
    message = '{"sent": "1.3.2026 13:00", "p": [{"id": 1, "c": 21.5}, {"id": 2, "c": "-18"}]}'
    page.get_by_label("JSON message").fill(message)
    expect(page.get_by_text("gets its arrival time")).to_be_visible()

    options = {"Records": "p", "Time key": "sent", "Time format": "%d.%m.%Y %H:%M"}
    for label, value in (options | {"Time zone": "+01:00"}).items():
        page.get_by_label(label, exact=True).fill(value)
    expect(page.get_by_role("alert")).to_contain_text("add tags=id")
    page.get_by_label("Tags", exact=True).fill("id")
    rows = page.get_by_label("Preview of the rows").locator("tbody tr")
    expect(rows).to_have_text([f"2026-03-01T12:00:00Z{{device_id}}{r}" for r in ("121.5", "2-18")])
    expect(page.locator(".template code")).to_have_text(
        "sensors/{device_id}=default.sensor?tags=id&time_key=sent&time_format=%d.%m.%Y %H:%M"
        "&time_zone=%2B01:00&records=p"
    )
    console.assert_accessible()
    assert server.sql("SHOW TABLES") == []

    console.context.grant_permissions(["clipboard-read", "clipboard-write"])
    console.button("HTTP").click()
    page.locator(".template").get_by_role("button").click()
    expect(console.button("Copied")).to_be_visible()
    url = page.evaluate("navigator.clipboard.readText()")
    subprocess.run(["curl", "--fail", url, "--data-binary", message], check=True)
    assert server.sql("SELECT * FROM sensor WHERE id = '2'") == [
        {"time": "2026-03-01T12:00:00Z", "id": "2", "c": -18}
    ]


@slow
def test_preview_warns_of_a_table_without_tags_and_offers_the_remedies(server, console):
    server.sql("CREATE DATABASE cars WITH (device_tag = 'vin')")
    page = console.open("write", db="cars")
    expect(page.locator(".snippet")).to_contain_text("sensor,vin=kitchen")
    expect(page.get_by_label("Topic")).to_have_value("sensors/{vin}")
    console.button("HTTP").click()
    message, url = page.get_by_label("JSON message"), page.locator(".template code")
    rows = page.get_by_label("Preview of the rows").locator("tbody tr")
    warning = page.locator(".preview .notice.warning")

    message.fill('{"time": 1767225600, "car": "A", "hz": 2, "uv": [5, 6]}')
    expect(warning).to_contain_text("device_key")
    console.assert_accessible()
    page.get_by_label("One series, without tags").check()
    expect(url).to_have_text(re.compile("table=sensor&tags=$"))
    expect(rows).to_have_count(1)
    expect(warning).to_have_count(0)

    for label, value in {"Device key": "car", "Samples": "uv", "Sample rate": "hz"}.items():
        page.get_by_label(label, exact=True).fill(value)
    expect(url).to_have_text(re.compile("sensor&device_key=car&samples=uv&sample_rate=hz$"))
    expect(rows).to_contain_text(["00:00:00ZA", "00:00:00.500ZA"])

    for label in ("Samples", "Sample rate"):
        page.get_by_label(label, exact=True).fill("")
    body = "".join(f'{{"time": 1767225600, "car": "A", "v": {v}}}\n' for v in (1, 2))
    message.fill(body)
    expect(page.get_by_role("alert")).to_contain_text("duplicates")
    page.get_by_role("combobox", name="Duplicates").select_option("Keep")
    expect(rows).to_contain_text(["00:00:00ZA1", "00:00:00.000000001ZA2"])
    subprocess.run(["curl", "--fail", url.inner_text(), "--data-binary", body], check=True)
    assert server.sql("SELECT vin, v FROM sensor ORDER BY time", db="cars") == [
        {"vin": "A", "v": 1},
        {"vin": "A", "v": 2},
    ]


@slow
def test_token_is_required_and_never_in_a_url(server, console):
    write(server, sensor_lines("a"), db="home")
    create = ("token", "create", "--url", server.url)
    admin = server.run(*create, "admin", "--permissions", "admin").stdout.strip()
    options = ("--permissions", "read", "--db", "home", "--token", admin)
    reader = server.run(*create, "reader", *options).stdout.strip()

    page = console.open("devices")
    field = page.get_by_label("Access token")
    field.fill("wrong")
    field.press("Enter")
    expect(page.get_by_role("alert")).to_be_visible()
    console.assert_accessible()
    field.fill(reader)
    field.press("Enter")
    expect(console.link("a")).to_be_visible()
    page.reload()
    console.link("Cluster").click()
    expect(page.get_by_label("Health")).to_contain_text("Healthy")
    console.open("query", db="home", q="SELECT count(*) FROM system.ingest_history")
    expect(page.get_by_role("cell", name="0", exact=True)).to_be_visible()
    with page.expect_download():
        console.button("CSV").click()
    assert not [url for url in [page.url, *console.requests] if reader in url]
    console.button("Sign out").click()
    page.reload()
    expect(field).to_be_visible()
    console.allow_errors("status of 401")


@slow
def test_lost_connection_shows_a_banner_and_recovers(server, console):
    write(server, sensor_lines("a"))
    page = console.open("devices")
    expect(console.link("a")).to_be_visible()
    server.pin_port()
    server.kill()
    banner = page.get_by_text("lost. Reconnecting")
    expect(banner).to_be_visible()
    console.link("a").click()
    # The notice about live updates ends with the same message.
    expect(page.get_by_text(re.compile("^No response from the node"))).to_be_visible()
    server.start()
    expect(banner).to_be_hidden()
    expect(page.get_by_role("img", name="Chart of celsius")).to_be_visible()
    console.allow_errors("net::ERR_|status of 503")


@slow
def test_click_during_the_first_load_is_not_undone(browser, server):
    # Preact runs effects from timers. Each round clicks just before a different one.
    script = """
        const schedule = setTimeout;
        let remaining = %d;
        window.setTimeout = (callback, delay) => schedule(() => {
            if (!delay && --remaining === 0) {
                document.querySelector("nav a[href^='#/devices']").click();
                window.hasClicked = true;
            }
            callback();
        }, delay);
    """
    write(server, sensor_lines("d1"), db="home")
    clicks = 0
    for timer in range(1, 7):
        console = Console(browser, server.url)
        console.page.add_init_script(script % timer)
        page = console.open()
        page.wait_for_url(re.compile("db="))
        console.wait_until_loaded()
        if page.evaluate("window.hasClicked"):
            clicks += 1
            expect(page.get_by_label("Search devices")).to_be_visible()
        console.close()
    assert clicks >= 3


@slow
def test_lifecycle_page_lists_backups_erasures_views_and_tiers(server, console, tmp_path):
    write(server, sensor_lines("a") + sensor_lines("b"))
    server.sql(
        "CREATE MATERIALIZED VIEW hourly AS "
        "SELECT time_bucket('1h', time) AS time, avg(celsius) AS celsius FROM sensor GROUP BY 1"
    )
    server.sql("ERASE DEVICE 'b' WAIT")
    backup = server.run("backup", "--to", (tmp_path / "backups").as_uri(), "--url", server.url)
    assert backup.returncode == 0, backup.stderr
    page = console.open("lifecycle")
    for title, text in [
        ("Backups", "complete"),
        ("Erasures", "complete"),
        ("Materialized views", "hourly"),
        ("Files by tier", "never"),
    ]:
        expect(page.get_by_role("region", name=title).last).to_contain_text(text)
    console.assert_accessible()


@slow
def test_lifecycle_page_undoes_a_drop(server, console):
    write(server, sensor_lines("a"))
    rows = server.sql("SELECT * FROM sensor ORDER BY time")
    server.sql("DROP TABLE sensor")
    write(server, sensor_lines("b"))

    page = console.open("lifecycle")
    section = page.get_by_role("region", name="Can be undone").last
    expect(section).to_contain_text("Dropped table")
    console.assert_accessible()

    section.get_by_role("button", name="Undo as sensor_restored").click()
    expect(page.get_by_text("Dropped table")).to_have_count(0)
    assert server.sql("SELECT * FROM sensor_restored ORDER BY time") == rows


@slow
def test_lifecycle_page_undoes_an_update_and_a_delete(server, console):
    write(server, sensor_lines("a", minutes=7))
    rows = server.sql("SELECT * FROM sensor ORDER BY time")
    server.sql("UPDATE sensor SET celsius = celsius + 1")
    server.sql("DELETE FROM sensor")

    page = console.open("lifecycle")
    section = page.get_by_role("region", name="Saved changes").last
    for statement in ("DELETE", "UPDATE"):
        row = section.get_by_role("row").filter(has_text=statement)
        expect(row.get_by_role("cell", name="7", exact=True)).to_be_visible()
        console.assert_accessible()
        row.get_by_role("button", name="Undo").click()
        expect(row).to_have_count(0)
    expect(section).to_contain_text("None yet")
    assert server.sql("SELECT * FROM sensor ORDER BY time") == rows


@slow
def test_pages_fit_768_pixels_and_work_from_the_keyboard(server, console):
    write(server, sensor_lines("a"))
    page = console.page
    page.set_viewport_size({"width": 768, "height": 1024})
    for name in ("overview", "alerts", "query", "cluster", "lifecycle", "write", "devices"):
        console.open(name)
        console.wait_until_loaded()
        assert page.locator("main").evaluate("(main) => main.scrollWidth") == 768
    expect(console.link("a")).to_be_visible()
    for _ in range(30):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.textContent") == "a":
            break
    page.keyboard.press("Enter")
    expect(page.get_by_role("img", name="Chart of celsius")).to_be_visible()


@slow
@pytest.mark.serial
def test_killed_node_shows_within_two_seconds(browser, tmp_path):
    cluster = DevCluster(tmp_path / "cluster", "--shards", 3)
    try:
        console = Console(browser, cluster.url("query-1"))
        page = console.open("cluster")
        health = page.get_by_label("Health")
        expect(health).to_contain_text("Healthy")
        expect(page.get_by_text("Leader", exact=True)).to_have_count(3)
        console.wait_until_loaded()

        victim = cluster.status()["shards"][0]["leader"]
        cluster.kill(victim)
        expect(page.get_by_label(victim, exact=True)).to_contain_text("down", timeout=2000)
        expect(health).to_contain_text("Degraded")
        expect(health).to_contain_text("8 of 9")
        console.assert_accessible()
        cluster.restart(victim)
        expect(health).to_contain_text("Healthy")
        console.close()
    finally:
        cluster.terminate()


@slow
@pytest.mark.serial
def test_ingest_history_of_all_nodes_adds_up_to_the_lines_written(tmp_path):
    cluster = DevCluster(tmp_path / "cluster", "--storage", 1, "--replicas", 1, "--query", 1)
    try:
        sampled = "SELECT DISTINCT node_id FROM system.ingest_history"
        cluster.wait("all nodes have a sample", lambda: len(cluster.sql(sampled)) == 5)
        for node in ("ingest-1", "ingest-2"):
            body = "".join(f"m v=1 {n}\n" for n in range(900)) + "invalid\n" * 100
            assert cluster.request(node, "/write?db=default", body)[0] == 400
        sql = """SELECT 2 * sum(lines_per_second) AS lines, count(write_p99_ms) AS writes,
                 2 * sum(rejected_lines_per_second) AS rejected FROM system.ingest_history"""
        # A late timer makes a period longer than two seconds.
        expected = pytest.approx({"lines": 2000, "writes": 2, "rejected": 200}, rel=0.2)
        cluster.wait("the writes are sampled", lambda: cluster.sql(sql)[0] == expected)
    finally:
        cluster.terminate()


@slow
@pytest.mark.parametrize("arguments, nodes", [((), 1), (("--cluster",), 9)])
@pytest.mark.serial
def test_tutorial_goes_from_the_demo_to_a_chart_without_sql(browser, arguments, nodes):
    with chromium.demo(*arguments) as url:
        console = Console(browser, url)
        page = console.open()
        console.link("Devices").click()
        page.get_by_label("Search devices").fill("watch")
        console.link("watch-000001").click()
        page.get_by_label("Time range").select_option("Last 2 days")
        console.button("Forecast").click()
        expect(page.locator("section", has_text="heart_rate")).to_contain_text("forecast")
        console.link("Cluster").click()
        expect(page.get_by_label("Health")).to_contain_text(f"{nodes} of {nodes}")
        expect(page.get_by_role("img", name="Write latency")).to_be_visible()

        sql = """SELECT min(time) < now() - INTERVAL '143 hours' AS has_history,
                 max(time) BETWEEN '{}' AND now() + INTERVAL '3 seconds' AS is_live FROM phone"""
        later = time.strftime("%FT%TZ", time.gmtime(time.time() + 3))
        console.open("query", db="demo", q=sql.format(later), refresh="2s")
        expect(page.get_by_role("cell", name="true")).to_have_count(2)

        console.open()
        expect(console.link("Firing alerts: 1")).to_be_visible(timeout=60_000)
        expect(page.get_by_role("row").filter(has_text="Firing")).to_contain_text("fridge-000003")
        console.close()
