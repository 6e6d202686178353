"""Compares the geo functions with GeographicLib, Shapely and pygeohash."""

import asyncio
import itertools
import math
import random

import asyncpg
import pygeohash
import pytest
import shapely
from geographiclib.geodesic import Geodesic

from harness.protocol_node import failure

SEED = 1
SPHERE = Geodesic(6_371_008.8, 0)
LATITUDES = [-90, -89.999999, -45, -1e-9, 0, 22.5, 48.2, 85, 89.999999, 90]
LONGITUDES = [-180, -179.999999, -175, -90, -1e-9, 0, 16.37, 45, 175, 179.999999, 180]
POINTS = list(itertools.product(LATITUDES, LONGITUDES))
rng = random.Random(SEED)
POINTS += [(rng.uniform(-90, 90), rng.uniform(-180, 180)) for _ in range(2_000)]


@pytest.fixture(scope="module")
def select(node):
    """Returns the value of an expression for each of POINTS."""
    node.write("geo", "\n".join(f"p lat={a!r},lon={b!r} {n}" for n, (a, b) in enumerate(POINTS)))
    return lambda value: [
        row["v"] for row in node.sql(f"SELECT {value} AS v FROM p ORDER BY time", "geo")
    ]


@pytest.mark.parametrize("origin", [(48.2, 16.37), (90, 0), (-90, 7), (0, 180), (-48.2, -163.63)])
def test_distances_agree_with_geographiclib(select, origin):
    actual = select(f"geo_distance(lat, lon, {origin[0]}, {origin[1]})")
    expected = [SPHERE.Inverse(*point, *origin)["s12"] for point in POINTS]

    # The haversine formula loses digits near the antipode.
    assert actual == pytest.approx(expected, rel=1e-8, abs=1e-6)


@pytest.mark.parametrize("length", [1, 5, 12])
def test_geohashes_agree_with_pygeohash(select, length):
    expected = [pygeohash.encode(lat, lon, length) for lat, lon in POINTS]
    assert select(f"geohash(lat, lon, {length})") == expected


def covered(area):
    """Returns for each point whether `area`, whose longitudes may exceed 180, covers it."""

    def covers(lat, lon):
        if abs(lat) == 90:
            return lat in area.bounds[1::2]
        return any(area.covers(shapely.Point(lon + turn, lat)) for turn in (-360, 0, 360))

    return [covers(*point) for point in POINTS]


@pytest.mark.parametrize(
    "polygon, on_the_map",
    [
        ("POLYGON((0 0, 60 0, 60 60, 30 10, 0 60, 0 0))", None),
        (
            "polygon ((-80 -60, 80 -60, 80 60, -80 60, -80 -60), (0 0, 50 0, 50 50, 0 50, 0 0))",
            None,
        ),
        (
            "MULTIPOLYGON(((170 0, 180 0, 180 60, 170 0)), ((-180 0, -150 0, -180 60, -180 0)))",
            None,
        ),
        ("POLYGON Z((0 0 5, 90 0 5, 45 90 5, 0 0 5))", None),
        ("POLYGON((-180 -90, 180 -90, 180 90, -180 90, -180 -90))", None),
        ("POLYGON((-180 80, 180 80, 180 90, -180 90, -180 80))", None),
        (
            "POLYGON((150 -50, 180 -50, -180 -50, -150 -50, -150 50, -180 50, 180 50, 150 50, "
            "150 -50))",
            "POLYGON((150 -50, 210 -50, 210 50, 150 50, 150 -50))",
        ),
        (
            "POLYGON((-150 0, -150 50, -180 50, 180 50, 150 50, 150 0, 180 0, -180 0, -150 0))",
            "POLYGON((150 0, 210 0, 210 50, 150 50, 150 0))",
        ),
        (
            "POLYGON((120 -60, 180 -60, -180 -60, -120 0, -180 60, 180 60, 120 -60), "
            "(-170 -9, 160 -9, 160 20, -170 -9))",
            "POLYGON((120 -60, 180 -60, 240 0, 180 60, 120 -60), (190 -9, 160 -9, 160 20, 190 -9))",
        ),
        (
            "POLYGON((0 70, 120 70, -120 70, 0 70))",
            "POLYGON((0 70, 360 70, 360 90, 0 90, 0 70))",
        ),
        (
            "POLYGON((10 -60, -110 -70, 130 -60, 10 -60))",
            "POLYGON((10 -60, -110 -70, -230 -60, -350 -60, -350 -90, 10 -90, 10 -60))",
        ),
    ],
)
def test_polygons_agree_with_shapely(select, polygon, on_the_map):
    expected = covered(shapely.from_wkt(on_the_map or polygon))

    assert any(expected)
    assert select(f"geo_within(lat, lon, '{polygon}')") == expected


def test_random_polygons_agree_with_shapely_wherever_they_lie(select):
    rng = random.Random(SEED)
    for center in range(-180, 180, 20):
        angles = sorted(rng.uniform(0, math.tau) for _ in range(12))
        radii = [rng.uniform(5, 80 if abs(center) < 100 else 15) for _ in angles]
        ring = [
            (center + r * math.cos(a), r * math.sin(a)) for a, r in zip(angles, radii, strict=True)
        ]
        text = ", ".join(f"{(x + 180) % 360 - 180} {y}" for x, y in [*ring, ring[0]])

        assert select(f"geo_within(lat, lon, 'POLYGON(({text}))')") == covered(
            shapely.Polygon(ring)
        )


@pytest.mark.parametrize("position", ["90.1, 0", "0, -181", "NULL, 0", "'NaN'::DOUBLE, 0"])
def test_invalid_position_gives_null(node, position):
    rows = node.sql(
        f"SELECT geo_distance({position}, 0, 0) AS a, geo_distance(0, 0, {position}) AS b, "
        f"geohash({position}, 5) AS c, "
        f"geo_within({position}, 'POLYGON((0 0, 1 0, 1 1, 0 0))') AS d"
    )
    assert rows == [dict.fromkeys("abcd")]


@pytest.mark.parametrize(
    "polygon, position, problem",
    [
        ("POINT(1 2)", 1, "expected POLYGON"),
        ("POLYGON(0 0, 1 0, 1 1, 0 0)", 9, "expected '('"),
        ("POLYGON((0 0, 1 x, 1 1, 0 0))", 17, "expected a latitude"),
        ("POLYGON((0 0, 1 0, 1 1, 0 0)", 29, "expected ',' or ')'"),
        ("POLYGON((0 0, 1 0, 1 1, 0 1))", 9, "not closed"),
        ("POLYGON((0 0, 1 0, 0 0))", 9, "three corners"),
        ("POLYGON((0 0, 48 116, 1 1, 0 0))", 15, "out of range"),
        ("POLYGON((0 0, 1 nan, 1 1, 0 0))", 15, "out of range"),
        ("POLYGON((0 0, 1 0, 1 1, 0 0)) é", 31, "expected the end"),
    ],
)
def test_malformed_polygon_is_an_error_with_its_position(node, polygon, position, problem):
    # The error does not depend on whether there is a row.
    status, error = failure(node, f"SELECT geo_within(v, v, '{polygon}') FROM m WHERE h = 'none'")
    assert status == 400 and f"at position {position} " in error and problem in error, error


@pytest.mark.parametrize("ccw", [True, False])
@pytest.mark.parametrize(
    "bounds", [(-130, 20, 60, 70), (-179, -85, 179, 85), (-179, 35, 179, 60), (-180, 0, 60, 9)]
)
def test_box_of_a_zoomed_out_map_is_refused_until_its_edges_are_split(node, select, bounds, ccw):
    box = shapely.box(*bounds, ccw=ccw)
    status, error = failure(node, f"SELECT geo_within(48, 16, '{box.wkt}')")
    assert status == 400 and "Add a point in between" in error
    assert select(f"geo_within(lat, lon, '{box.segmentize(100).wkt}')") == covered(box)


@pytest.mark.parametrize(
    "rings",
    [
        "(-100 0, 100 0, 0 60, -100 0)",
        "(-180 -80, 180 -80, 180 80, -180 80, -180 -80), (-99 0, 99 0, 99 9, -99 9, -99 0)",
    ],
)
def test_wide_triangle_or_hole_is_refused(node, rings):
    assert "ambiguous" in failure(node, f"SELECT geo_within(0, 0, 'POLYGON({rings})')")[1]


@pytest.mark.parametrize("ccw", [True, False])
@pytest.mark.parametrize("west", [170, 179])
def test_geofence_crosses_the_antimeridian_in_either_direction(select, west, ccw):
    fence = shapely.box(west, -10, -west, 10, ccw=ccw)
    expected = covered(shapely.box(west, -10, 360 - west, 10))
    assert select(f"geo_within(lat, lon, '{fence.wkt}')") == expected


def test_parameters_are_numbers(node):
    async def fetch():
        connection = await asyncpg.connect(node.pg_url())
        query = "SELECT geohash(0, 0, $4) WHERE geo_distance(48, 16, $1, $2) < $3"
        cell = await connection.fetchval(query, 48.2, 16.3, 1e5, 2)
        await connection.close()
        return cell

    assert asyncio.run(fetch()) == "s0"
