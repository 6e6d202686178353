"""Tests the console's tags and attributes, the track of a device, and the map of the fleet.

Every test also fails on a logged error, a CSP violation or a request to another host.
"""

import base64
import http.server
import json
import random
import re
import threading
import time
import urllib.parse

import pytest
from playwright.sync_api import expect

from harness.browser import HOSTILE, Console, slow, write
from harness.server import Server

BERLIN, PARIS, ROME = (52.52, 13.405), (48.857, 2.352), (41.903, 12.496)
PIXEL_PNG = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)
# Returns the color of the outlines at the center of an element, which is transparent at sea.
OUTLINE_COLOR_JS = """(element) => {
    const { x, y, width, height } = element.getBoundingClientRect();
    for (const canvas of document.querySelectorAll(".map canvas")) {
        const tile = canvas.getBoundingClientRect();
        const [left, top] = [x + width / 2 - tile.x, y + height / 2 - tile.y];
        if (left >= 0 && left < tile.width && top >= 0 && top < tile.height)
            return [...canvas.getContext("2d").getImageData(left, top, 1, 1).data];
    }
}"""


@pytest.fixture
def console(browser, server):
    console = Console(browser, server.url)
    yield console
    expect(console.page.locator("main img")).to_have_count(0)
    console.close()


@pytest.fixture
def tile_server():
    """Serves one image at every path, and lists the path and headers of each request."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            tiles.requests.append((self.path, self.headers))
            self.send_response(200)
            self.send_header("Content-Type", "image/png")
            self.end_headers()
            self.wfile.write(PIXEL_PNG)

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as tiles:
        tiles.requests, tiles.url = [], f"http://127.0.0.1:{tiles.server_port}"
        threading.Thread(target=tiles.serve_forever, daemon=True).start()
        yield tiles
        tiles.shutdown()


def line(device, fields, ago_s=60, table="car", **tags):
    """Returns a line of line protocol. `fields` is text or a pair of latitude and longitude."""
    if not isinstance(fields, str):
        fields = "lat={},lon={}".format(*fields)
    escape = re.compile(r"([ ,=])").sub
    pairs = (f"{k}=" + escape(r"\\\1", v) for k, v in {"device_id": device, **tags}.items())
    return f"{table},{','.join(pairs)} {fields} {int(time.time()) - ago_s}"


def create_attributes(server, name, columns, rows):
    def literal(value):
        if isinstance(value, str):
            return "'" + value.replace("'", "''") + "'"
        return "NULL" if value is None else str(value)

    server.sql(f"CREATE ATTRIBUTE TABLE {name} ({columns})")
    names = ", ".join(column.split()[0] for column in columns.split(","))
    values = ", ".join(f"({', '.join(map(literal, row))})" for row in rows)
    server.sql(f"INSERT INTO {name} ({names}) VALUES {values}")


def card(page, title):
    return page.locator("section", has=page.get_by_role("heading", name=title, exact=True))


def listed_devices(page):
    return page.get_by_role("region", name="Devices", exact=True).get_by_role("link")


def fleet_map(page):
    return page.get_by_role("region", name="Map of the fleet")


def expect_in_view(page, count):
    expect(
        card(page, "Last positions").get_by_text(re.compile(f"^{count:,} devices? in view"))
    ).to_be_visible()


def add_filter(console, name, value):
    console.page.get_by_label("Filter by tag or attribute").select_option(name)
    console.page.get_by_label(f"Value of {name}").fill(value)
    console.button("Apply").click()


def track_pixels(page):
    """Returns the corners of the drawn track."""
    track = page.locator(".map-track")
    expect(track).to_have_attribute("d", re.compile("L"))
    return [(int(x), int(y)) for x, y in re.findall(r"(-?\d+) (-?\d+)", track.get_attribute("d"))]


def repeat(server, url, prefix=""):
    """Repeats a query of the console with `prefix` before its SQL, and returns the rows."""
    parameters = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(url).query), format="json")
    parameters["q"] = prefix + parameters["q"]
    return json.loads(server.request("/sql", **parameters)[2])


def test_devices_without_a_valid_position_are_listed_below_the_map(server, console):
    lines = [line("lost", PARIS, 120), line("lost", (0, 0)), line("beyond", (91, 5))]
    write(server, [*lines, line("a", BERLIN), line("b", ROME)])

    page = console.open()
    expect_in_view(page, 2)
    page.get_by_text("2 devices not on the map").click()
    expect(page.locator(".map-unlocated a")).to_have_text(["beyond", "lost"])


def test_map_leads_to_the_track_and_attributes_of_a_device_with_markup(server, console):
    write(server, [line(HOSTILE, PARIS, 120), line(HOSTILE, BERLIN), line("b", ROME)])
    create_attributes(server, "owners", "device_id TAG, owner TEXT", [(HOSTILE, HOSTILE + "!")])

    page = console.open()
    expect_in_view(page, 2)
    marker = fleet_map(page).get_by_role("link", name=HOSTILE)
    marker.hover()
    marker.click()

    expect(page.get_by_role("heading", level=1)).to_contain_text(HOSTILE)
    expect(card(page, "owners").locator(".chip")).to_have_text([f"owner {HOSTILE}!"])
    expect(card(page, "Track")).to_contain_text("ends at 52.52000, 13.40500")
    expect(card(page, "Track").get_by_role("img", name=HOSTILE)).to_be_visible()
    (start_x, start_y), (end_x, end_y) = track_pixels(page)
    assert start_x < end_x and start_y > end_y


@slow
def test_list_shows_and_filters_by_tags_and_attributes(server, console):
    lines = [line(f"d{n:02}", "v=1", model="zoe" if n % 2 else "id4") for n in range(60)]
    write(server, [*lines, line("w", "v=1", table="fleet", model="zoe", band=HOSTILE)])
    owners = [("d00", HOSTILE, 2), ("d01", HOSTILE, 5), ("d59", "Ann", None), ("new", "Ann", 5)]
    create_attributes(server, "owners", "device_id TAG, owner TEXT, seats BIGINT", owners)
    drivers = [("d02", "Bo", "x"), ("d02", "Cy", "x")]
    create_attributes(server, "drivers", "device_id TAG, driver TAG, model TEXT", drivers)

    page = console.open("devices")
    rows = page.get_by_role("region", name="Devices").locator("tbody tr")
    expect(rows.nth(1).get_by_role("button")).to_have_text([HOSTILE, "5", "zoe"])
    expect(rows.nth(2).get_by_role("button")).to_have_text(["Bo", "Cy", "x", "id4"])
    console.assert_accessible()

    console.button(HOSTILE).first.click()
    expect(listed_devices(page)).to_have_text(["d00", "d01"])
    add_filter(console, "model", "zoe")
    expect(listed_devices(page)).to_have_text(["d01"])
    page.reload()
    expect(page.get_by_text("1 device", exact=True)).to_be_visible()
    console.assert_accessible()
    console.button(f"Remove the filter owner {HOSTILE}").click()
    expect(page.get_by_text("31 devices", exact=True)).to_be_visible()

    page.get_by_label("Filter by tag or attribute").select_option("owner")
    expect(page.locator("datalist option")).to_have_count(2)
    page.get_by_label("Value of owner").fill("an")
    expect(page.locator("datalist option")).to_have_count(1)
    expect(page.locator("datalist option")).to_have_attribute("value", "Ann")

    for name, value, devices in [
        ("owner", "Ann", ["d59"]),
        ("seats", "5", ["d01"]),
        ("drivers.model", "x", ["d02"]),
        ("band", HOSTILE, ["w"]),
    ]:
        console.open("devices", **{f"where.{name}": value})
        expect(listed_devices(page)).to_have_text(devices)
    console.open("devices", **{"where.nope": "x"})
    expect(page.get_by_text("No matching devices")).to_be_visible()


@slow
def test_tag_of_a_series_that_has_ended_is_not_current(server, console):
    upgraded = [line("a", "v=1", 7200, firmware="1"), line("a", "v=1", firmware="2")]
    write(server, [*upgraded, line("silent", "v=1", 86_400, firmware="1")])
    page = console.open("devices", **{"where.firmware": "1"})
    expect(listed_devices(page)).to_have_text(["silent"])
    page.get_by_label("Time without data").select_option(label="Silent after 1 day")
    expect(page.locator("tbody tr").first.get_by_role("button")).to_have_text(["2", "1"])


@slow
def test_every_page_handles_tables_without_time(server, console):
    create_attributes(server, "a_sites", "site TAG, lat DOUBLE, lon DOUBLE", [("hq", *ROME)])
    page = console.open()
    expect(page.get_by_role("heading", name="Send your first point")).to_be_visible()
    console.open("devices")
    expect(console.link("Write data")).to_be_visible()

    write(server, [line("a", "v=1")])
    create_attributes(server, "keys", "device_id TAG, key TAG", [("a", "k1"), ("a", "k2")])
    console.open("query").reload()
    expect(page.get_by_role("complementary")).to_contain_text("attribute table")
    expect(page.get_by_role("complementary")).to_contain_text("2 rows")
    console.link("Show rows").click()
    expect(page.get_by_role("cell", name="hq")).to_be_visible()

    console.run("-- Moved.\nUPDATE a_sites SET lat = 1 WHERE site = 'hq'")
    expect(page.get_by_role("dialog", name="Overwrite values?")).to_be_visible()
    console.button("Overwrite").click()
    expect(page.locator(".grid tbody td").nth(1)).to_have_text("1")
    assert server.sql("SELECT lat FROM a_sites") == [{"lat": 1}]

    console.open("devices", device="a")
    expect(card(page, "keys").get_by_role("cell")).to_have_text(["k1", "k2"])
    expect(page.get_by_role("img", name="Chart of v")).to_be_visible()
    for name in ("overview", "devices", "alerts", "cluster", "lifecycle", "write"):
        console.open(name)
        expect(page).to_have_title(re.compile(name, re.I))
        console.wait_until_loaded()
    assert not [url for url in console.requests if "map.js" in url]


@slow
def test_map_is_loaded_only_by_pages_that_show_one(server, console):
    write(server, [line("car", BERLIN), line("parked", "v=1")])
    page = console.open("devices")
    console.link("parked").click()
    expect(page.get_by_role("img", name="Chart of v")).to_be_visible()
    console.wait_until_loaded()
    assert not [url for url in console.requests if "map.js" in url]

    page.route("**/map.js", lambda route: route.abort())
    console.link("Overview").click()
    console.button("Retry").click()
    expect(fleet_map(page).get_by_role("link", name="car")).to_be_visible()
    console.allow_errors("ERR_FAILED")


@slow
def test_position_is_the_last_row_with_both_coordinates_in_any_table(server, console):
    lines = [line("no-fix", BERLIN, 300), line("no-fix", "lat=1", 200), line("no-fix", "v=1")]
    lines += [line("zero", (0, 0)), line("invalid", (91, 5)), line("beyond", (5, 181))]
    lines += [
        line("moved", BERLIN, 300),
        line("moved", "gpsLat=-34i,gpsLng=18i", table="positions"),
    ]
    lines += [line("tagged", "v=1", table="mast", Latitude="35.7", LONGITUDE="139.7")]
    write(server, [*lines, line("slow", "latency=5,long=5", table="ping")])
    fixed = [("pump", "a", 10, -40), ("pump", "b", 60, -120), ("no-fix", "a", -30, -60)]
    columns = "device_id TAG, part TAG, site_lat DOUBLE, site_lon DOUBLE"
    create_attributes(server, "installed", columns, fixed)

    page = console.open()
    expect_in_view(page, 4)
    console.assert_accessible()
    assert console.link("no-fix").evaluate(OUTLINE_COLOR_JS) == [0xFD, 0xFD, 0xFC, 255]
    assert console.link("pump").evaluate(OUTLINE_COLOR_JS) == [0, 0, 0, 0]

    for device, (lat, lon) in {
        "no-fix": BERLIN,
        "moved": (-34, 18),
        "tagged": (35.7, 139.7),
        "pump": (10, -40),
    }.items():
        console.open(map=f"10/{lat}/{lon}").reload()
        expect(fleet_map(page).get_by_role("link")).to_have_accessible_name(device)
        fleet_map(page).get_by_role("link").click()
        expect(page.locator("main")).to_contain_text(f"{lat:.5f}, {lon:.5f}")
    expect(card(page, "Position")).to_contain_text("from installed")


@slow
def test_marker_follows_its_device(server, console):
    write(server, [line("a", PARIS), line("b", BERLIN), line("c", ROME)])
    page = console.open(map="4/48/10")
    console.link("a").focus()
    before = console.link("a").element_handle()
    write(server, [line("a", (48, 25), ago_s=0)])
    page.wait_for_function(
        "([a, b]) => a.getBoundingClientRect().x > b.getBoundingClientRect().x",
        arg=[before, console.link("b").element_handle()],
    )
    expect(console.link("a")).to_be_focused()


@slow
def test_large_fleet_is_grouped_on_the_server_and_refined_by_zooming(server, console):
    offset = random.Random(68).uniform
    lines = [
        line(f"d{city}-{n}", (lat + offset(-0.2, 0.2), lon + offset(-0.2, 0.2)))
        for city, (lat, lon) in enumerate([BERLIN, PARIS, ROME])
        for n in range(2_000 * (city + 1))
    ]
    write(server, lines)

    page = console.open()
    expect_in_view(page, 12_000)
    groups = fleet_map(page).get_by_role("button")
    expect(groups).to_have_text(["6K", "4K", "2K"])
    console.assert_accessible()

    console.button("2K devices").click()
    expect_in_view(page, 2_000)
    assert 3 < groups.count() < 200
    page.reload()
    expect_in_view(page, 2_000)
    console.button("Show all").click()
    expect_in_view(page, 12_000)

    queries = {url for url in console.requests if "geohash" in url}
    assert queries and all(len(repeat(server, url)) <= 2_048 for url in queries)
    assert "latest row of each series" in str(repeat(server, queries.pop(), "EXPLAIN "))


@slow
def test_devices_at_one_position_are_listed(server, console):
    write(server, [line(device, ROME) for device in (HOSTILE, "b", "c")] + [line("d", BERLIN)])
    page = console.open()
    console.button("3 devices").click()
    devices = page.get_by_role("group", name="Devices at this position").get_by_role("link")
    expect(devices).to_have_text([HOSTILE, "b", "c"])
    console.assert_accessible()
    devices.first.click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(HOSTILE)


@slow
def test_maps_continue_across_the_antimeridian(server, console):
    route = [(-17, 178), (-16, 179.5), (0, 0), (-17, -179.5), (95, 0), (-16, -178)]
    lines = [line("ship", position, 600 - 60 * n) for n, position in enumerate(route)]
    write(server, [*lines, line("buoy", (-18, 177))])

    page = console.open()
    expect_in_view(page, 2)
    assert console.link("buoy").bounding_box()["x"] < console.link("ship").bounding_box()["x"]
    console.link("ship").click()
    xs = [x for x, _ in track_pixels(page)]
    assert len(xs) == 4 and xs == sorted(xs) and xs[-1] - xs[0] > 300
    console.assert_accessible()


@slow
def test_track_is_bounded_and_follows_the_time_range(server, console):
    write(server, [line("a", (50 + n / 1e4, 10), 21_000 - n) for n in range(20_000)])
    page = console.open("devices", device="a", range="6h")
    expect(card(page, "Track")).to_contain_text("ends at 51.99990, 10.00000")
    track = next(url for url in console.requests if "%24step" in url)
    assert 4_000 < len(repeat(server, track)) <= 5_001

    page.get_by_label("Time range").select_option("Last 5 minutes")
    expect(card(page, "Position")).to_contain_text(re.compile("51.99990.*outside this time range"))


@slow
def test_tiles_come_from_the_configured_server(browser, tile_server, tmp_path):
    tiles = ("--map-tile-url", tile_server.url + "/t/{z}/{x}/{y}/{-y}{r}.png")
    server = Server(tmp_path / "data", "--shards", 2, *tiles, "--map-attribution", HOSTILE)
    try:
        write(server, [line("a", BERLIN)])
        console = Console(browser, server.url)
        page = console.open(map="10/52.52/13.405")
        expect(
            page.locator("img.leaflet-tile-loaded[src$='/t/10/550/335/688.png']")
        ).to_be_visible()
        expect(card(page, "Last positions")).to_contain_text(HOSTILE)
        # Zooming discards tiles, some of them while they load.
        console.button("Zoom out").click(click_count=3)
        expect(page.locator("img.leaflet-tile-loaded[src*='/t/7/']").first).to_be_visible()

        for path, headers in tile_server.requests:
            assert re.fullmatch(r"/t(/\d+){4}\.png", path)
            assert headers["Referer"] == server.url + "/"
        console.close(allowed_origin=tile_server.url)
    finally:
        assert server.stop() == 0


@slow
def test_pages_with_labels_and_maps_fit_a_phone(server, console):
    device, text = "0123456789abcdef" * 4, "long" * 30
    write(server, [line(device, PARIS, 120, model=text), line(device, BERLIN, model=text)])
    create_attributes(server, "owners", "device_id TAG, owner TEXT", [(device, text)])
    page = console.page
    page.set_viewport_size({"width": 375, "height": 720})

    for name, parameters, last in [
        ("overview", {}, ".map-marker"),
        ("devices", {"where.owner": text}, "td.label button"),
        ("devices", {"device": device}, ".map-marker"),
    ]:
        expect(console.open(name, **parameters).locator(last).first).to_be_visible()
        console.wait_until_loaded()
        for box in page.locator("html, main, .scroller, .card").all():
            assert box.evaluate("(box) => box.scrollWidth <= box.clientWidth"), box.inner_text()
