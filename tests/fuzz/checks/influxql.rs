//! Checks the InfluxQL parser on arbitrary text. It does not panic or overflow the stack; an error
//! is short; and comments and empty statements around a valid query do not change it.
//!
//! The module that includes this file provides `syntax`.

use std::collections::BTreeMap;

use super::syntax::{Value, parse, parse_predicate};

pub(crate) fn check(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let parameters = BTreeMap::from([
        ("s".to_owned(), Value::string("'; --")),
        ("n".to_owned(), Value::Integer(i64::MIN)),
    ]);
    if let Err(message) = parse_predicate(&text) {
        assert!((1..1_000).contains(&message.len()), "{message}");
    }
    match parse(&text, &parameters) {
        Ok(statements) => {
            let padded = format!("; /* before */ {text}\n; -- after");
            assert_eq!(parse(&padded, &parameters), Ok(statements));
        }
        Err(message) => assert!((1..1_000).contains(&message.len()), "{message}"),
    }
}
