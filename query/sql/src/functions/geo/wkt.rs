//! Parses polygons in well-known text (OGC Simple Features, section 7). The `wkt` crate reports no
//! positions, which a polygon of a thousand points needs.
//!
//! ```text
//! text    = [SRID=4326;] POLYGON [Z] polygon | MULTIPOLYGON [Z] (polygon, …)
//! polygon = (ring, …)                                the outer ring, then holes
//! ring    = (longitude latitude [altitude], …)       the last point is the first
//! ```

use datafusion::common::{Result, plan_err};
use geo::Coord;

use super::is_on_earth;

/// The rings of a polygon. There is at least one, and each is closed and has four or more points.
pub(super) type PolygonRings = Vec<Vec<Coord>>;

/// Returns the polygons of `text`.
///
/// # Errors
///
/// Fails with the number of the character at which the text is malformed.
pub(super) fn parse(text: &str) -> Result<Vec<PolygonRings>> {
    let mut parser = Parser { text, rest: text };
    parser.consume("SRID=4326;");
    let is_multiple = parser.consume("MULTIPOLYGON");
    if !is_multiple && !parser.consume("POLYGON") {
        return parser.fail("expected POLYGON or MULTIPOLYGON");
    }
    parser.consume("Z");

    let polygons = if parser.consume("EMPTY") {
        Vec::new()
    } else if is_multiple {
        parser.list(|parser| parser.list(Parser::ring))?
    } else {
        vec![parser.list(Parser::ring)?]
    };
    if !parser.rest.trim_start().is_empty() {
        return parser.fail("expected the end of the text");
    }
    Ok(polygons)
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
}

impl Parser<'_> {
    /// Consumes `word`, in any letter case, if it follows.
    fn consume(&mut self, word: &str) -> bool {
        match self.rest.trim_start().split_at_checked(word.len()) {
            Some((start, rest)) if start.eq_ignore_ascii_case(word) => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Parses comma-separated items in parentheses.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        if !self.consume("(") {
            return self.fail("expected '('");
        }
        let mut items = vec![item(self)?];
        while self.consume(",") {
            items.push(item(self)?);
        }
        if !self.consume(")") {
            return self.fail("expected ',' or ')'");
        }
        Ok(items)
    }

    fn ring(&mut self) -> Result<Vec<Coord>> {
        let start = *self;
        let points = self.list(Parser::point)?;
        if points.first() != points.last() {
            return start.fail("the ring is not closed; repeat its first point at the end");
        }
        if points.len() < 4 {
            return start.fail("the ring has fewer than three corners");
        }
        Ok(points)
    }

    fn point(&mut self) -> Result<Coord> {
        let start = *self;
        let Some(x) = self.number() else {
            return self.fail("expected a longitude");
        };
        let Some(y) = self.number() else {
            return self.fail("expected a latitude");
        };
        let _altitude = self.number();

        let point = Coord { x, y };
        if !is_on_earth(point) {
            return start.fail(
                "the point is out of range; give the longitude (-180 to 180), then the latitude \
                 (-90 to 90)",
            );
        }
        Ok(point)
    }

    fn number(&mut self) -> Option<f64> {
        let rest = self.rest.trim_start();
        let end = rest.find(|c: char| c.is_whitespace() || "(),".contains(c));
        let (digits, rest) = rest.split_at(end.unwrap_or(rest.len()));
        let number = digits.parse().ok()?;
        self.rest = rest;
        Some(number)
    }

    /// Returns the error for the text that follows.
    fn fail<T>(&self, problem: &str) -> Result<T> {
        let rest = self.rest.trim_start();
        let position = self.text[..self.text.len() - rest.len()].chars().count() + 1;
        let found = match rest {
            "" => "its end".to_owned(),
            _ => format!("'{rest:.20}'"),
        };
        plan_err!(
            "invalid polygon at position {position} ({found}): {problem}. The form is \
             POLYGON((lon lat, lon lat, …))"
        )
    }
}
