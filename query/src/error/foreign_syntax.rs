//! Hints for the time-series syntax of other databases, which alluvium spells differently.

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

/// A construct of another SQL dialect.
struct Construct {
    /// Its consecutive tokens. `*` is any text at the end of a word, and `…` skips tokens up to the
    /// next `ON` or `USING`, unless a `MATCH_CONDITION` comes first.
    tokens: &'static [&'static str],
    name: &'static str,
    /// The same in alluvium's SQL.
    spelling: &'static str,
}

const CONSTRUCTS: [Construct; 10] = [
    Construct {
        tokens: &["sample", "by"],
        name: "SAMPLE BY",
        spelling: "SELECT time_bucket('1h', time) AS bucket, avg(x) FROM t GROUP BY bucket, or \
                   time_bucket_gapfill to fill gaps",
    },
    Construct {
        tokens: &["latest", "on"],
        name: "LATEST ON",
        spelling: "SELECT * FROM latest(t), or SELECT DISTINCT ON (device_id) * FROM t ORDER BY \
                   device_id, time DESC",
    },
    Construct {
        tokens: &["pivot", "("],
        name: "PIVOT",
        spelling: PIVOT,
    },
    Construct {
        tokens: &["pivot", "*", "on"],
        name: "PIVOT",
        spelling: PIVOT,
    },
    Construct {
        tokens: &["asof", "join", "…"],
        name: "ASOF JOIN without MATCH_CONDITION",
        spelling: ASOF_JOIN,
    },
    Construct {
        tokens: &["asof", "left", "join"],
        name: "ASOF LEFT JOIN",
        spelling: ASOF_JOIN,
    },
    Construct {
        tokens: &["selector_*", "("],
        name: "selector_first, selector_last, selector_min or selector_max",
        spelling: "first(x, time), last(x, time), min(x) or max(x) for the value, and \
                   arg_min(time, x) or arg_max(time, x) for its time",
    },
    Construct {
        tokens: &["date_bin_wallclock*", "("],
        name: "date_bin_wallclock",
        spelling: "time_bucket('1d', time, 'Europe/Berlin'), or time_bucket_gapfill with the same \
                   arguments",
    },
    Construct {
        tokens: &["exclude", "current", "row"],
        name: "EXCLUDE",
        spelling: "a frame that ends at 1 PRECEDING, or subtract the row, as in sum(x) OVER (…) - x",
    },
    Construct {
        tokens: &["#", ">"],
        name: "the operator #> or #>>",
        spelling: "one step for each key, as in j -> 'a' ->> 'b', on text without a cast to JSON",
    },
];

const PIVOT: &str = "an aggregate for each column, as in avg(x) FILTER (WHERE sensor = 'a') AS a, \
                     with GROUP BY";
const ASOF_JOIN: &str =
    "a ASOF JOIN b MATCH_CONDITION (a.time >= b.time) ON a.device_id = b.device_id";

/// Returns a hint for the first construct of [`CONSTRUCTS`] that a failed statement contains.
pub(super) fn hint(tokens: &[TokenWithSpan]) -> Option<String> {
    let words: Vec<String> = tokens
        .iter()
        .flat_map(|token| match &token.token {
            // Without a space, the tokenizer takes the start of the operator for part of a name.
            Token::Word(word) if word.quote_style.is_none() && word.value.ends_with('#') => {
                vec!["#".to_owned()]
            }
            Token::Word(word) if word.quote_style.is_none() => {
                vec![word.value.to_ascii_lowercase()]
            }
            Token::HashArrow | Token::HashLongArrow => vec!["#".to_owned(), ">".to_owned()],
            Token::Gt | Token::ShiftRight => vec![">".to_owned()],
            Token::LParen => vec!["(".to_owned()],
            _ => vec![String::new()],
        })
        .collect();
    let Construct { name, spelling, .. } = CONSTRUCTS.iter().find(|construct| {
        (0..words.len()).any(|start| starts_with(&words[start..], construct.tokens))
    })?;
    Some(format!("{name} is not supported: use {spelling}"))
}

fn starts_with(words: &[String], pattern: &[&str]) -> bool {
    pattern.iter().enumerate().all(|(index, expected)| {
        let rest = words.get(index..).unwrap_or_default();
        if *expected == "…" {
            let ends = ["match_condition", "on", "using", "asof"];
            let end = rest.iter().find(|word| ends.contains(&word.as_str()));
            return end.is_none_or(|end| end != "match_condition");
        }
        rest.first()
            .is_some_and(|word| match expected.strip_suffix('*') {
                Some(prefix) => word.starts_with(prefix),
                None => word == expected,
            })
    })
}
