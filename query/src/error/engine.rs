//! Whose fault an error of DataFusion is, and where in the text.
//!
//! It tells most by words alone (55.2), and carries errors of this crate and of other nodes inside its own.

use arrow::error::ArrowError;
use datafusion::common::DataFusionError;
use model::ErrorKind;

use super::told::Told;
use super::{Error, Place, names, wording};

/// Functions of the language that are not built yet; DataFusion knows none of them.
const LATER: [&str; 7] = ["time_bucket_gapfill", "locf", "interpolate", "first", "last", "rate", "delta"];

/// What DataFusion takes for a mistake of its own, and is one of the statement.
const MISTAKES: [&str; 9] = [
    "Failed to coerce types",
    "unnest on struct can only be applied",
    "could not cast array of type List",
    "Failed to convert DateTime",
    "array_slice got invalid stride",
    "Unavailable default cast for native type",
    "DISTINCT aggregate should have exactly one argument",
    "Nth value indices are 1 based",
    "Uncomparable values: List",
];

/// Whether a subquery is left that DataFusion could make no join of. It says so with the insides of its plan.
fn is_no_join(message: &str) -> bool {
    let left = message.strip_prefix("Physical plan does not support logical expression ");
    message.starts_with("Physical plan does not support undecorrelated Subquery")
        || left.is_some_and(|left| {
            ["OuterReferenceColumn", "ScalarSubquery", "Exists", "InSubquery"].iter().any(|kind| left.starts_with(kind))
        })
}

/// Parts of a statement within each other: sqlparser's limit. An operator within parentheses counts besides them.
const MAX_NESTED: usize = 50;

/// Whether the parser had no room for a part of the statement. It then reads `NOT (…)` as a function, of which there is none.
fn is_too_deep(message: &str) -> bool {
    message.contains("RecursionLimitExceeded") || message.contains("Invalid function 'not'")
}

/// The function of a later version that DataFusion does not find.
fn later_function(message: &str) -> Option<Error> {
    let (_, rest) = message.split_once("Invalid function '")?;
    let (name, _) = rest.split_once('\'')?;
    let later = LATER.into_iter().find(|later| name.eq_ignore_ascii_case(later))?;
    Some(Error::NotYet { what: format!("the function {later}") })
}

impl From<DataFusionError> for Error {
    fn from(e: DataFusionError) -> Error {
        if let Some(ours) = our_own(&e) {
            return ours;
        }
        if may_be_told(&e) {
            let text = e.to_string();
            // A node that worked on the query has told it, whatever DataFusion put around it.
            if let Some(told) = Told::find(&text) {
                return told.error();
            }
            // A stage whose plan never came, because whoever was to send it is gone or busy.
            if text.contains("execute_task timed-out") {
                return Error::Lost { node: None, why: "a node waited in vain for its part of the plan".to_owned() };
            }
        }
        let place = place_of(&e);
        if is_spill_full(&e) {
            return Error::OverMemory {
                message: "what it had to put on disk is over the limit too (setting query_spill_bytes), or the disk is nearly full"
                    .to_owned(),
            };
        }
        // Whoever reads patterns keeps their errors as text, in any kind of error.
        if let Some((_, wrong)) = e.to_string().split_once("regex parse error:") {
            let why = wrong.lines().find_map(|line| line.strip_prefix("error: ")).unwrap_or("it cannot be read");
            return Error::Sql { message: format!("the regular expression is wrong: {why}"), place };
        }
        if ["CompiledTooBig", "Compiled regex exceeds size limit"].iter().any(|large| e.to_string().contains(large)) {
            return Error::Sql { message: "the regular expression is too large: it repeats too much, too often".to_owned(), place };
        }
        match e.find_root() {
            DataFusionError::ResourcesExhausted(message) => Error::OverMemory { message: first_line(message) },
            DataFusionError::Internal(message)
            | DataFusionError::Plan(message)
            | DataFusionError::NotImplemented(message)
            | DataFusionError::Execution(message)
                if let Some(plain) = wording::plain(message) =>
            {
                Error::Sql { message: first_line(&plain), place }
            }
            DataFusionError::Internal(message) if MISTAKES.iter().any(|mistake| message.contains(mistake)) => {
                Error::Sql { message: first_line(message), place }
            }
            DataFusionError::Internal(message) => Error::Engine { message: first_line(message) },
            DataFusionError::External(source) => Error::Engine { message: source.to_string() },
            DataFusionError::IoError(source) => Error::Engine { message: source.to_string() },
            DataFusionError::ArrowError(source, _) if matches!(source.as_ref(), ArrowError::IoError(..)) => {
                Error::Engine { message: source.to_string() }
            }
            DataFusionError::Plan(message) if let Some(later) = later_function(message) => later,
            DataFusionError::Plan(_) | DataFusionError::SQL(..) if is_too_deep(&e.to_string()) => Error::TooLarge {
                what: "too many parentheses, operators and queries within each other".to_owned(),
                limit: MAX_NESTED,
                setting: "",
            },
            DataFusionError::NotImplemented(message) if is_no_join(message) => Error::sql(
                "this subquery cannot be answered where it stands: IN and EXISTS belong into WHERE, and so does all that a subquery says of the \
                 rows around it, before a LIMIT by = alone and of no subquery within. Join its tables instead; DISTINCT ON then leaves the first row of each",
            ),
            // DataFusion shows the parser's words as programs write them, with quotes within quotes.
            DataFusionError::SQL(source, _) => Error::Sql { message: first_line(&source.to_string()), place },
            DataFusionError::SchemaError(source, _) if let Some(plain) = names::no_column(source) => {
                Error::Sql { message: first_line(&plain), place }
            }
            DataFusionError::Plan(message) if let Some(plain) = names::no_function(message) => {
                Error::Sql { message: first_line(&plain), place }
            }
            DataFusionError::Plan(message) | DataFusionError::Execution(message) => Error::Sql { message: first_line(message), place },
            DataFusionError::ExecutionJoin(source) => Error::Engine { message: source.to_string() },
            root => Error::Sql { message: first_line(&root.strip_backtrace()), place },
        }
    }
}

/// Whether there was no room for what a query puts on disk. Arrow's readers and writers carry that as text, which a value that cannot be
/// cast may have too.
fn is_spill_full(e: &DataFusionError) -> bool {
    let may_be_of_a_disk = match e.find_root() {
        DataFusionError::ArrowError(source, _) if matches!(source.as_ref(), ArrowError::IoError(..)) => true,
        _ => may_be_told(e),
    };
    may_be_of_a_disk && ["max_temp_directory_size", "No space left on device (os error"].iter().any(|full| e.to_string().contains(full))
}

/// Whether an error may have come from another node; those that quote the statement come from here.
fn may_be_told(e: &DataFusionError) -> bool {
    match e.find_root() {
        DataFusionError::Plan(_)
        | DataFusionError::SQL(..)
        | DataFusionError::SchemaError(..)
        | DataFusionError::NotImplemented(_)
        | DataFusionError::Configuration(_) => false,
        DataFusionError::ArrowError(source, _) => matches!(source.as_ref(), ArrowError::ExternalError(_)),
        _ => true,
    }
}

/// Finds an error of this crate that travelled inside DataFusion's, and takes what it says.
fn our_own(e: &DataFusionError) -> Option<Error> {
    let mut next: Option<&(dyn std::error::Error + 'static)> = Some(e);
    while let Some(error) = next {
        if let Some(ours) = error.downcast_ref::<Error>() {
            return Some(ours.again());
        }
        next = match error.downcast_ref::<DataFusionError>() {
            Some(DataFusionError::External(inner)) => Some(inner.as_ref()),
            Some(DataFusionError::Shared(inner)) => Some(inner.as_ref()),
            Some(DataFusionError::Context(_, inner) | DataFusionError::Diagnostic(_, inner)) => Some(inner.as_ref()),
            Some(DataFusionError::Collection(all)) => all.first().map(|e| e as &(dyn std::error::Error + 'static)),
            Some(DataFusionError::ArrowError(inner, _)) => match inner.as_ref() {
                ArrowError::ExternalError(inner) => Some(inner.as_ref()),
                _ => None,
            },
            _ => error.source(),
        };
    }
    None
}

impl Error {
    // DataFusion may hand one error to several readers, so it cannot be taken out of its box; the words and the kind are kept.
    fn again(&self) -> Error {
        match self {
            Error::Sql { message, place } => Error::Sql { message: message.clone(), place: *place },
            Error::TooLarge { what, limit, setting } => Error::TooLarge { what: what.clone(), limit: *limit, setting },
            Error::Refused { what, instead } => Error::Refused { what: what.clone(), instead: instead.clone() },
            Error::NotYet { what } => Error::NotYet { what: what.clone() },
            Error::NoDatabase { name } => Error::NoDatabase { name: name.clone() },
            Error::TooMany { limit } => Error::TooMany { limit: *limit },
            Error::OverMemory { message } => Error::OverMemory { message: message.clone() },
            Error::Wide { row_bytes } => Error::Wide { row_bytes: *row_bytes },
            Error::Abandoned => Error::Abandoned,
            Error::ShuttingDown => Error::ShuttingDown,
            Error::Elsewhere { shard, why } => Error::Elsewhere { shard: *shard, why: why.clone() },
            Error::TooOld { shard, why } => Error::TooOld { shard: *shard, why: why.clone() },
            Error::Damaged { shard, why, is_repaired } => Error::Damaged { shard: *shard, why: why.clone(), is_repaired: *is_repaired },
            Error::Cluster(cluster::Error::NotHere { shard, .. } | cluster::Error::NoLeader { shard }) => {
                Error::Elsewhere { shard: *shard, why: self.to_string() }
            }
            Error::Cluster(cluster::Error::RangeChanged { shard }) => cluster::Error::RangeChanged { shard: *shard }.into(),
            Error::Lost { node, why } => Error::Lost { node: *node, why: why.clone() },
            Error::StaleSchema { message } => Error::StaleSchema { message: message.clone() },
            Error::Storage(e @ storage::Error::StaleSchema { .. }) => Error::StaleSchema { message: e.to_string() },
            Error::Ended { why } => Error::Ended { why: why.clone() },
            Error::Deadline { after } => Error::Deadline { after: *after },
            Error::Killed { id } => Error::Killed { id: *id },
            other if other.kind() == ErrorKind::TryAgain => Error::Later { why: other.to_string() },
            other => Error::Engine { message: other.to_string() },
        }
    }
}

/// Line and column: from DataFusion's diagnostic, else from the end of the parser's message.
fn place_of(e: &DataFusionError) -> Option<Place> {
    if let Some(span) = e.diagnostic().and_then(|d| d.span) {
        return Some(Place { line: span.start.line, column: span.start.column });
    }
    place_in(&e.to_string())
}

fn place_in(message: &str) -> Option<Place> {
    let (_, rest) = message.rsplit_once(" at Line: ")?;
    let (line, rest) = rest.split_once(", Column: ")?;
    let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    Some(Place { line: line.parse().ok()?, column: rest[..digits].parse().ok()? })
}

/// The first line; of a long one its beginning and its end. It may quote a value of any size, and is kept for `system.queries`.
fn first_line(message: &str) -> String {
    const END_BYTES: usize = 1_024;
    let line = message.lines().next().unwrap_or_default();
    if line.len() <= 3 * END_BYTES {
        return line.to_owned();
    }
    format!("{} … {}", &line[..line.floor_char_boundary(END_BYTES)], &line[line.ceil_char_boundary(line.len() - END_BYTES)..])
}

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::parser::ParserError;

    use super::*;

    #[test]
    fn an_error_quotes_only_the_ends_of_a_long_value() {
        let failed = ArrowError::CastError(format!("Cannot cast string '{}' to a number", "€".repeat(1 << 20)));
        let told = Error::from(DataFusionError::from(failed)).to_string();
        assert!(told.len() < 4_096 && told.contains("Cannot cast string '€") && told.ends_with("€' to a number"), "{}", told.len());
    }

    #[test]
    fn the_parsers_place_is_found() {
        let message = "sql parser error: Expected: end of statement, found: x at Line: 3, Column: 14\n\nbacktrace";
        assert_eq!(place_in(message), Some(Place { line: 3, column: 14 }));
        assert_eq!(place_in("no place here"), None);
    }

    #[test]
    fn the_parsers_words_are_told_as_they_are() {
        let words = "Expected: an expression, found: \"a\" at Line: 1, Column: 9";
        let e = Error::from(DataFusionError::SQL(Box::new(ParserError::ParserError(words.to_owned())), None));
        assert_eq!(e.to_string(), format!("sql parser error: {words}"));
        assert_eq!(e.place(), Some(Place { line: 1, column: 9 }));
    }

    #[test]
    fn what_a_statement_quotes_is_no_word_of_a_peer() {
        let told = Told::of(&Error::Later { why: "full".to_owned() }).text();
        assert!(matches!(Error::from(DataFusionError::Plan(format!("no function {told}"))), Error::Sql { .. }));
        assert!(matches!(Error::from(DataFusionError::Execution(told)), Error::Later { .. }));
        let late = "Worker::execute_task timed-out while waiting for the plan to be set by the coordinator. (deadline has elapsed)";
        assert!(matches!(Error::from(DataFusionError::Execution(late.to_owned())), Error::Lost { node: None, .. }));
    }

    #[test]
    fn mistakes_of_a_statement_are_told_as_such() {
        let coerced = "Failed to coerce types Int64 and Boolean in BETWEEN expression.\nThis issue was likely caused by a bug";
        let compiled = "failed to call 'regex_match_dyn_scalar' Compute error: CompiledTooBig(10485760)";
        for internal in [coerced, compiled] {
            let e = Error::from(DataFusionError::Internal(internal.to_owned()));
            assert!(matches!(e, Error::Sql { .. }), "{e:?}");
        }
        assert!(matches!(Error::from(DataFusionError::Internal("no row".to_owned())), Error::Engine { .. }));
        assert!(matches!(Error::from(DataFusionError::Plan("Invalid function 'not'.".to_owned())), Error::TooLarge { .. }));
    }

    #[test]
    fn who_wants_too_much_memory_hears_how_much() {
        let e = Error::from(DataFusionError::ResourcesExhausted("5 B for a".to_owned()).context("Not enough memory to continue"));
        assert_eq!(e.to_string(), "the query needs more memory than it may have: 5 B for a");
    }

    #[test]
    fn our_own_error_survives_datafusion() {
        let e = Error::NoDatabase { name: "x".to_owned() }.inside().context("while planning");
        let e = DataFusionError::Shared(std::sync::Arc::new(e));
        assert!(matches!(Error::from(e), Error::NoDatabase { name } if name == "x"));
    }
}
