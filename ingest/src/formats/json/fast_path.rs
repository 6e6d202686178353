//! Fast path for objects that resemble earlier ones.
//!
//! An object qualifies if it is not nested, its names are known and its strings have no escapes. It
//! is then scanned and flattened in one pass, and a predicted name is compared instead of scanned.
//! Any other object, valid or not, is left to the general path.

use super::names::Names;
use super::rows::{Leaf, Origin, ValueKind};
use super::scanner::{Kind, Scanner};
use crate::rows::record::Span;

/// Appends the members of the object at the start of `bytes` to `leaves`, and returns its length.
/// Returns `None` if it does not qualify, in which case the leaves are to be discarded.
pub(super) fn read_flat_object(
    bytes: &[u8],
    names: &mut Names<'_>,
    leaves: &mut Vec<Leaf>,
) -> Option<usize> {
    let mut no_members = Vec::new();
    let mut scanner = Scanner::new(bytes, &mut no_members, 0);
    scanner.consume_symbol(b'{').then_some(())?;
    names.start_object();

    loop {
        (scanner.peek()? == b'"').then_some(())?;
        let name_start = scanner.at + 1;
        let (role, id) = match names.match_predicted(&bytes[name_start..]) {
            Some((role, id, length)) => {
                scanner.at = name_start + length + 1;
                (role, id)
            }
            None => {
                // A known name has no backslash, so one with escapes is not found.
                scanner.string().ok()?;
                names.find(&bytes[name_start..scanner.at - 1])?
            }
        };
        let name = Span::new(name_start, scanner.at - 1);
        scanner.consume_symbol(b':').then_some(())?;

        let first = scanner.peek();
        let token = scanner.scalar(first).ok()?;
        let value = match token.kind {
            Kind::String { has_escapes: true } => return None,
            Kind::String { .. } => Span::new(token.range.start + 1, token.range.end - 1),
            _ => Span::new(token.range.start, token.range.end),
        };
        leaves.push(Leaf {
            name,
            value,
            kind: ValueKind::of(token.kind),
            role: role.without_samples(),
            name_id: Some(id),
            origin: Origin::Key,
        });

        if !scanner.consume_symbol(b',') {
            return scanner.consume_symbol(b'}').then_some(scanner.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::formats::json::Rows;
    use crate::mapping::Mapping;

    /// Describes the last record of `body`.
    fn last_record(body: &str, mapping: &Mapping) -> String {
        let mut rows = Rows::new(body.as_bytes(), mapping, ["a"], Some("a"), 60);
        let mut last = String::new();
        while let Some((raw, flattened)) = rows.advance(&|_| false) {
            let values = rows
                .row()
                .values()
                .map(|v| (v.name, v.text, v.kind, v.role));
            let values = flattened.map(|()| values.collect::<Vec<_>>());
            last = format!("{raw:?} {:?}", values.map_err(|error| error.reason));
        }
        last
    }

    fn member() -> impl Strategy<Value = String> {
        let names = r#""a" "ab" "time" "s" "é" "\u0061" "q\"" "" "a_b" a"#;
        let values = r#"1 -0.5 1e3 01 null true NaN "x" "" "\n" "é" [1] [] {"b":2} nul"#;
        let pick = |texts: &'static str| prop::sample::select(Vec::from_iter(texts.split(' ')));
        (pick(names), " ?", pick(values))
            .prop_map(|(name, blank, value)| format!("{blank}{name}{blank}:{blank}{value}{blank}"))
    }

    proptest! {
        #[test]
        fn object_is_read_alike_after_others(
            members in prop::collection::vec(member(), 0..4),
            earlier in prop::collection::vec(member(), 0..4),
            device_key in prop::option::of(prop::sample::select(vec!["ab", "$.ab"])),
        ) {
            let mapping = Mapping {
                device_key: device_key.map(str::to_owned),
                samples: vec!["s".to_owned()],
                ..Mapping::default()
            };
            let object = format!("{{{}}}", members.join(","));
            let earlier = format!("{{{}}}", earlier.join(","));
            let known = r#"{"a":1,"ab":1,"time":1,"s":1,"é":1,"q\"":1,"":1,"a_b":1}"#;
            let body = [known, known, &earlier, known, &object].join("\n");
            prop_assert_eq!(last_record(&body, &mapping), last_record(&object, &mapping));
        }
    }
}
