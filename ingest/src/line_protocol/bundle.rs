//! Several small bodies to one set of batches.
//!
//! [`Parser::parse_bundle`] promises: the batches hold the rows that [`Parser::parse`] gives for each body that is taken, in the order of
//! the bodies, and nothing of the others. No byte of one body changes what another one says.
//!
//! It does not tell why a body is not taken, nor what the schema lacks: such a body is parsed alone.

use std::ops::Range;

use model::Timestamp;

use super::general::line_end;
use super::{BYTE_ORDER_MARK, MAX_BODY_BYTES, ParseOptions, ParsedBatch, Parser, Precision};

/// Values, absent ones too, that the batches of a bundle may hold (1 MiB): the fields of one body widen the rows of the others.
const BUNDLE_CELLS: usize = 1 << 17;

/// One body of a bundle, with what stands for it in place of the [`ParseOptions`] of all.
#[derive(Clone, Copy, Debug)]
pub struct Body<'a> {
    /// Its lines.
    pub text: &'a [u8],
    /// The unit of its written times.
    pub precision: Precision,
    /// When it arrived.
    pub arrival: Timestamp,
}

/// What the bodies of a bundle say.
#[derive(Debug, Default)]
pub struct ParsedBundle {
    /// The rows of all that are taken, as those of one body would be.
    pub batches: Vec<ParsedBatch>,
    /// Of each body, in order. `None`: it has no point, a line that is refused or a new column; or all together are too sparse.
    pub taken: Vec<Option<Taken>>,
    /// For each row, in the order of the lines, the position of its shard in the map.
    pub owners: Vec<u32>,
}

/// A body of which every point is a row.
#[derive(Clone, Debug)]
pub struct Taken {
    /// Its rows among [`ParsedBundle::owners`]; at least one.
    pub rows: Range<usize>,
    /// What the times of lines that bring none were counted from, if there are any.
    pub counted_from: Option<Timestamp>,
}

impl Parser {
    /// Reads bodies of one database together.
    ///
    /// # Panics
    ///
    /// If together they are larger than [`MAX_BODY_BYTES`].
    pub fn parse_bundle(&mut self, bodies: &[Body<'_>], options: &ParseOptions<'_>) -> ParsedBundle {
        let (text, mut places) = joined(bodies);
        assert!(text.len() <= MAX_BODY_BYTES, "a bundle of {} bytes should have been several", text.len());
        // Rows cannot be taken back: where a body fails after its first, all are read once more without those that failed.
        loop {
            self.begin(0, options);
            self.cells = BUNDLE_CELLS;
            let (mut taken, mut owners) = (Vec::with_capacity(bodies.len()), Vec::with_capacity(bodies.len()));
            for (body, place) in bodies.iter().zip(&mut places) {
                let options = ParseOptions { precision: body.precision, arrival: body.arrival, ..*options };
                let one = self.take_body(&text, place.clone(), &options, &mut owners);
                if one.is_none() {
                    *place = 0..0;
                }
                taken.push(one);
            }
            self.wanted.take();
            let parsed = self.finish();
            if self.refusal.take().is_some() {
                return ParsedBundle { taken: vec![None; bodies.len()], ..ParsedBundle::default() };
            }
            if parsed.rows == taken.iter().flatten().map(|taken| taken.rows.len()).sum::<usize>() {
                return ParsedBundle { batches: parsed.batches, taken, owners };
            }
        }
    }

    /// Reads the body at this place of the text, up to the first point that does not become a row.
    fn take_body(&mut self, text: &str, place: Range<usize>, options: &ParseOptions<'_>, owners: &mut Vec<u32>) -> Option<Taken> {
        (self.body_bytes, self.parsed.counted_from) = (place.len(), None);
        // The fast path takes no line beyond a newline. The general one would, in a string that is not closed: it sees no later body.
        let bytes = &text.as_bytes()[..place.end];
        let (first_row, mut at, mut line_number) = (owners.len(), place.start, 1);
        while at < place.end && self.refusal.is_none() {
            self.owner_of_row = None;
            let known = if self.general_only { None } else { self.take_known(text, at, line_number, options) };
            let (end, is_point) = match known {
                Some(end) => (end, true),
                None => {
                    let end = line_end(bytes, at);
                    let is_point = self.line(bytes, Some(text), at, end, line_number, options);
                    line_number += memchr::memchr_iter(b'\n', &bytes[at..end]).count();
                    (end, is_point)
                }
            };
            if is_point {
                owners.push(self.owner_of_row?);
            }
            (at, line_number) = (end + 1, line_number + 1);
        }
        (owners.len() > first_row).then_some(Taken { rows: first_row..owners.len(), counted_from: self.parsed.counted_from })
    }
}

/// The bodies as one text, so that the series of many are looked up at a time, and the place of each: empty for one that is not UTF-8.
/// Each begins a line.
fn joined(bodies: &[Body<'_>]) -> (String, Vec<Range<usize>>) {
    let mut text = String::with_capacity(bodies.iter().map(|body| body.text.len() + 1).sum());
    let add = |body: &Body<'_>| {
        let start = text.len();
        text.push_str(std::str::from_utf8(body.text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body.text)).unwrap_or_default());
        let place = start..text.len();
        if !text.ends_with('\n') {
            text.push('\n');
        }
        place
    };
    let places = bodies.iter().map(add).collect();
    (text, places)
}

#[cfg(test)]
mod tests {
    use super::super::tests::Database;
    use super::*;

    #[test]
    fn bodies_whose_values_are_too_many_together_are_left_to_go_alone() {
        let (mut database, mut parser) = (Database::default(), Parser::new());
        let text: String = (0..1_000).map(|line| format!("m f{}=1 1\n", line % 60)).collect();
        assert_eq!(database.parse(&mut parser, text.as_bytes()).rows, 1_000);
        let body = Body { text: text.as_bytes(), precision: Precision::Nanosecond, arrival: Timestamp(0) };
        for (bodies, taken) in [(3, 0), (2, 2)] {
            let parsed = parser.parse_bundle(&vec![body; bodies], &database.options());
            assert_eq!((parsed.taken.len(), parsed.taken.iter().flatten().count()), (bodies, taken));
            assert_eq!(parsed.batches.iter().map(|parsed| parsed.batch.rows()).sum::<usize>(), taken * 1_000);
        }
    }
}
