//! Tests whether a position is in a polygon.
//!
//! Edges are straight on a map of longitudes and latitudes, as in GeoJSON, but take the shorter way
//! around the Earth. A ring is therefore unwrapped to longitudes beyond 180°, and a position is
//! tested at each of its equivalent longitudes.

use datafusion::common::{Result, plan_err};
use geo::coordinate_position::{CoordPos, coord_pos_relative_to_ring};
use geo::{BoundingRect, Coord, LineString, Rect};

use super::wkt::{self, PolygonRings};

/// One turn in degrees.
const TURN: f64 = 360.0;
/// Maximum width and height in degrees of a ring that crosses the antimeridian without points on it.
const MAX_GEOFENCE_DEGREES: f64 = 30.0;
/// Maximum ratio of height to width of such a ring. A sliver is the gap of a band around the Earth.
const MAX_GEOFENCE_ASPECT: f64 = 10.0;

/// The union of some polygons.
pub(super) struct Area {
    /// The outer ring of each polygon, followed by its holes.
    polygons: Vec<Vec<Ring>>,
    edges: usize,
}

impl Area {
    /// Returns the area of well-known text.
    ///
    /// # Errors
    ///
    /// Fails if the text is malformed, or may mean the other side of the Earth.
    pub(super) fn parse(text: &str) -> Result<Area> {
        let polygons = wkt::parse(text)?;
        let to_rings = |rings: &PolygonRings| rings.iter().map(|ring| Ring::new(ring)).collect();
        let area = Area {
            edges: polygons.iter().flatten().map(Vec::len).sum(),
            polygons: polygons.iter().map(to_rings).collect(),
        };

        let mut rings = area.polygons.iter().flatten();
        match rings.find_map(Ring::ambiguous_edge) {
            Some((from, to)) => plan_err!(
                "ambiguous polygon: the edge from longitude {from} to {to} may go either way around \
                 the Earth. Add a point in between to each edge that is longer than 180°: at \
                 longitude 0 to cross the map, or at both 180 and -180 to cross the antimeridian"
            ),
            None => Ok(area),
        }
    }

    /// Returns the number of edges, which is the cost of a test.
    pub(super) fn edges(&self) -> usize {
        self.edges
    }

    /// Returns whether `position` is inside the area or on its boundary.
    pub(super) fn covers(&self, position: Coord) -> bool {
        self.polygons.iter().any(|rings| {
            let mut holes = rings[1..].iter();
            rings[0].locate(position) != CoordPos::Outside
                && holes.all(|hole| hole.locate(position) != CoordPos::Inside)
        })
    }
}

/// A closed ring without jumps at the antimeridian.
struct Ring {
    line: LineString,
    bounds: Rect,
    /// Whether it goes around a pole.
    is_cap: bool,
    /// The longitudes of the first edge that crosses the antimeridian without a point on it.
    crossing: Option<(f64, f64)>,
}

impl Ring {
    /// Unwraps `points`, whose last one is the first.
    fn new(points: &[Coord]) -> Ring {
        let edges = points.len() - 1;
        let step = |edge: usize| points[edge % edges + 1].x - points[edge % edges].x;

        let mut turns = 0.0;
        let mut crossing = None;
        let mut line = vec![points[0]];
        for edge in 0..edges {
            // An edge from -180 to 180 spans the map, as in a box, unless the ring passes through it.
            let passes = |other: usize| step(other) * step(edge) < 0.0;
            let is_crossing = match step(edge).abs() {
                TURN => passes(edge + edges - 1) && passes(edge + 1),
                length => length > TURN / 2.0,
            };
            if is_crossing {
                turns -= step(edge).signum();
                if step(edge).abs() < TURN {
                    crossing.get_or_insert((points[edge].x, points[edge + 1].x));
                }
            }

            let Coord { x, y } = points[edge + 1];
            line.push(Coord {
                x: x + turns * TURN,
                y,
            });
        }

        // The cap is that of the nearer pole.
        let is_cap = turns != 0.0;
        if is_cap {
            let latitudes: f64 = points[1..].iter().map(|point| point.y).sum();
            let y = 90_f64.copysign(latitudes);
            let corners = [line[edges].x, line[0].x].map(|x| Coord { x, y });
            line.extend(corners.into_iter().chain([points[0]]));
        }

        let line = LineString::new(line);
        Ring {
            bounds: line.bounding_rect().expect("a ring has points"),
            line,
            is_cap,
            crossing,
        }
    }

    /// Returns the longitudes of an edge that may be meant to take the longer way, as in the box of a
    /// map that is zoomed out. The direction of the ring is no evidence, because tools write both.
    fn ambiguous_edge(&self) -> Option<(f64, f64)> {
        let width = self.bounds.width();
        let is_geofence = (self.is_cap || width <= MAX_GEOFENCE_DEGREES)
            && self.bounds.height() <= MAX_GEOFENCE_DEGREES.min(width * MAX_GEOFENCE_ASPECT);
        self.crossing.filter(|_| !is_geofence)
    }

    fn locate(&self, position: Coord) -> CoordPos {
        let min = self.bounds.min();
        let max = self.bounds.max();
        if !(min.y..=max.y).contains(&position.y) {
            return CoordPos::Outside;
        }
        // A pole is one point, whatever the longitude.
        if position.y.abs() == 90.0 {
            return if self.is_cap {
                CoordPos::Inside
            } else {
                CoordPos::OnBoundary
            };
        }

        let first_turn = ((min.x - position.x) / TURN).ceil();
        let longitudes = [first_turn, first_turn + 1.0].map(|turns| position.x + turns * TURN);
        longitudes
            .into_iter()
            .filter(|x| *x <= max.x)
            .map(|x| coord_pos_relative_to_ring(Coord { x, ..position }, &self.line))
            .find(|found| *found != CoordPos::Outside)
            .unwrap_or(CoordPos::Outside)
    }
}
