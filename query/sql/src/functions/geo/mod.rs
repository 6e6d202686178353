//! Functions on positions: `geo_distance`, `geo_within` and `geohash`.
//!
//! Coordinates are degrees, latitude first. A position that is NULL, NaN or out of range gives NULL,
//! because receivers send such values when they have no fix.
//!
//! | Module | Contents |
//! |---|---|
//! | `area` | whether a position is in a polygon |
//! | `wkt` | the text of polygons |

mod area;
mod wkt;

use std::f64::consts::PI;
use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, AsArray, BooleanBuilder, Float64Array, StringViewBuilder,
};
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use geo::{Coord, Distance, Haversine};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use self::area::Area;
use crate::runtime::cancel::check_current;

/// Maximum number of characters of a geohash. Its cells are a few centimeters wide.
const MAX_GEOHASH_LENGTH: i64 = 12;
/// A distance in degrees that is far below the size of a cell, and above the error of a float.
const CELL_MARGIN: f64 = 1e-11;
/// Number of edges that are tested between two checks for cancellation.
const EDGES_PER_CHECK: usize = 1 << 20;

pub(super) fn register(session: &mut SessionState) {
    for kind in [Kind::Distance, Kind::Within, Kind::Geohash] {
        let function = GeoFunction {
            kind,
            signature: Signature::user_defined(Volatility::Immutable),
        };
        session
            .register_udf(Arc::new(ScalarUDF::new_from_impl(function)))
            .expect("registering a function cannot fail");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Distance,
    Within,
    Geohash,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct GeoFunction {
    kind: Kind,
    signature: Signature,
}

impl ScalarUDFImpl for GeoFunction {
    fn name(&self) -> &str {
        match self.kind {
            Kind::Distance => "geo_distance",
            Kind::Within => "geo_within",
            Kind::Geohash => "geohash",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        use DataType::{Float64, Int64, Utf8View};
        let (expected, usage) = match self.kind {
            Kind::Distance => (vec![Float64; 4], "lat1, lon1, lat2, lon2"),
            Kind::Within => (
                vec![Float64, Float64, Utf8View],
                "lat, lon, 'POLYGON((lon lat, …))'",
            ),
            Kind::Geohash => (vec![Float64, Float64, Int64], "lat, lon, length"),
        };

        // The position of a fixed sensor is often in tags, which are text.
        let fits = |(given, expected): (&DataType, &DataType)| {
            given.is_null()
                || given.is_string()
                || (given.is_integer() && expected.is_numeric())
                || (given.is_numeric() && expected.is_floating())
        };
        if given.len() == expected.len() && given.iter().zip(&expected).all(fits) {
            Ok(expected)
        } else {
            plan_err!("invalid arguments: use {}({usage})", self.name())
        }
    }

    fn return_type(&self, _given: &[DataType]) -> Result<DataType> {
        Ok(match self.kind {
            Kind::Distance => DataType::Float64,
            Kind::Within => DataType::Boolean,
            Kind::Geohash => DataType::Utf8View,
        })
    }

    /// Checks a constant polygon or length, so that an error does not depend on the rows.
    fn simplify(&self, args: Vec<Expr>, _context: &SimplifyContext) -> Result<ExprSimplifyResult> {
        match (self.kind, args.last().and_then(Expr::as_literal)) {
            (Kind::Within, Some(ScalarValue::Utf8View(Some(text)))) => drop(Area::parse(text)?),
            (Kind::Geohash, Some(ScalarValue::Int64(Some(length)))) => check_length(*length)?,
            _ => {}
        }
        Ok(ExprSimplifyResult::Original(args))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let rows = args.number_rows;
        let values = &args.args;
        let first = positions(&values[0], &values[1], rows)?;
        Ok(ColumnarValue::Array(match self.kind {
            Kind::Distance => distances(&first, &positions(&values[2], &values[3], rows)?),
            Kind::Within => are_within(&first, &values[2])?,
            Kind::Geohash => geohashes(&first, &values[2].to_array(rows)?)?,
        }))
    }
}

/// Returns the position of each row, if it is valid.
fn positions(lat: &ColumnarValue, lon: &ColumnarValue, rows: usize) -> Result<Vec<Option<Coord>>> {
    let lat = lat.to_array(rows)?;
    let lon = lon.to_array(rows)?;
    let pairs = lat
        .as_primitive::<Float64Type>()
        .iter()
        .zip(lon.as_primitive::<Float64Type>());
    let position = |(lat, lon): (Option<f64>, Option<f64>)| {
        Some(Coord { x: lon?, y: lat? }).filter(|position| is_on_earth(*position))
    };
    Ok(pairs.map(position).collect())
}

fn is_on_earth(position: Coord) -> bool {
    position.x.abs() <= 180.0 && position.y.abs() <= 90.0
}

/// Returns great-circle distances in meters, by the haversine formula on a sphere with the Earth's
/// mean radius.
fn distances(from: &[Option<Coord>], to: &[Option<Coord>]) -> ArrayRef {
    let distance = |(from, to): (&Option<Coord>, &Option<Coord>)| {
        let meters = Haversine.distance((*from)?.into(), (*to)?.into());
        // Rounding can yield NaN for antipodes, which `min` replaces.
        Some(meters.min(PI * Haversine.radius()))
    };
    Arc::new(from.iter().zip(to).map(distance).collect::<Float64Array>())
}

fn are_within(positions: &[Option<Coord>], polygons: &ColumnarValue) -> Result<ArrayRef> {
    let is_constant = matches!(polygons, ColumnarValue::Scalar(_));
    let polygons = polygons.to_array(if is_constant { 1 } else { positions.len() })?;
    let mut polygons = polygons.as_string_view().iter();

    // A join with a table of geofences repeats their text.
    let mut parsed: HashMap<&str, Arc<Area>> = HashMap::new();
    let mut area = None;
    let mut edges = 0;
    let mut results = BooleanBuilder::with_capacity(positions.len());
    for position in positions {
        if let Some(text) = polygons.next() {
            area = match text.map(|text| parsed.entry(text)) {
                Some(Entry::Occupied(known)) => Some(known.get().clone()),
                Some(Entry::Vacant(new)) => {
                    let area = Area::parse(new.key())?;
                    Some(new.insert(Arc::new(area)).clone())
                }
                None => None,
            };
        }

        edges += area.as_ref().map_or(0, |area| area.edges());
        if edges >= EDGES_PER_CHECK {
            check_current()?;
            edges = 0;
        }
        let pair = area.as_ref().zip(*position);
        results.append_option(pair.map(|(area, position)| area.covers(position)));
    }
    Ok(Arc::new(results.finish()))
}

fn geohashes(positions: &[Option<Coord>], lengths: &ArrayRef) -> Result<ArrayRef> {
    let mut hashes = StringViewBuilder::with_capacity(positions.len());
    for (position, length) in positions.iter().zip(lengths.as_primitive::<Int64Type>()) {
        length.map(check_length).transpose()?;
        let hash = position.zip(length).and_then(|(position, length)| {
            // The library wraps 90° N and 180° E around to the opposite cells.
            let inside = Coord {
                x: position.x.min(180.0 - CELL_MARGIN),
                y: position.y.min(90.0 - CELL_MARGIN),
            };
            geohash::encode(inside, length as usize).ok()
        });
        hashes.append_option(hash);
    }
    Ok(Arc::new(hashes.finish()))
}

fn check_length(length: i64) -> Result<()> {
    if (1..=MAX_GEOHASH_LENGTH).contains(&length) {
        Ok(())
    } else {
        plan_err!("invalid geohash length {length}: use 1 to {MAX_GEOHASH_LENGTH}")
    }
}
