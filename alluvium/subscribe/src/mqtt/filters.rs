//! The topic filters for a list of templates.
//!
//! A broker may deliver a message once for each subscription that matches it (MQTT 3.1.1, section
//! 3.3.5), and the copies cannot be told from equal readings. Overlapping filters are therefore
//! replaced by the narrowest filter that covers them.

use ingest::mapping::topic::{TopicTemplate, split_share_prefix};

/// Filters that select all topics of some templates, and of which no two match the same topic.
pub struct TopicFilters {
    /// The filters to subscribe to.
    pub(super) disjoint: Vec<String>,
    /// The filters of the templates that another filter has replaced.
    pub(super) replaced: Vec<String>,
}

impl TopicFilters {
    /// Returns the filters for `templates`.
    ///
    /// # Errors
    ///
    /// Fails with the remedy if templates overlap that are not shared in the same group.
    pub fn new(templates: &[TopicTemplate]) -> Result<TopicFilters, String> {
        let mut replaced: Vec<String> = templates.iter().map(TopicTemplate::filter).collect();
        let mut disjoint: Vec<String> = Vec::new();
        for mut filter in replaced.iter().cloned() {
            while let Some(index) = disjoint.iter().position(|other| overlaps(other, &filter)) {
                filter = merge(&disjoint.remove(index), &filter)?;
            }
            disjoint.push(filter);
        }

        replaced.retain(|filter| !disjoint.contains(filter));
        Ok(TopicFilters { disjoint, replaced })
    }

    /// Returns whether a filter matches `topic`.
    pub(super) fn matches(&self, topic: &str) -> bool {
        self.disjoint.iter().any(|filter| overlaps(filter, topic))
    }

    /// Returns a filter whose start may be an instruction to the broker, such as EMQX's `$queue/`,
    /// and not a part of the topics.
    pub(super) fn find_unknown_prefix(&self) -> Option<&str> {
        let mut filters = self.disjoint.iter().map(String::as_str);
        filters.find(|filter| {
            let (_, filter) = split_share_prefix(filter);
            filter.starts_with('$') && !filter.starts_with("$SYS/")
        })
    }

    /// Returns `filter` in quotes, with the filters that it replaces.
    pub(super) fn describe(&self, filter: &str) -> String {
        let replaced = self.replaced.iter().map(String::as_str);
        let covered: Vec<&str> = replaced.filter(|other| overlaps(other, filter)).collect();
        if covered.is_empty() {
            format!("'{filter}'")
        } else {
            format!(
                "'{filter}' (in place of the overlapping '{}')",
                covered.join("', '")
            )
        }
    }
}

/// Returns whether a topic exists that matches both filters.
fn overlaps(a: &str, b: &str) -> bool {
    let (_, a) = split_share_prefix(a);
    let (_, b) = split_share_prefix(b);
    // A wildcard does not match a first level that starts with `$` (section 4.7.2).
    if a.starts_with('$') != b.starts_with('$') {
        return false;
    }

    let mut a = a.split('/');
    let mut b = b.split('/');
    loop {
        match (a.next(), b.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "+" || b == "+" => {}
            _ => return false,
        }
    }
}

/// Returns the narrowest filter that covers two overlapping ones.
fn merge(a: &str, b: &str) -> Result<String, String> {
    let (prefix, a_levels) = split_share_prefix(a);
    let (b_prefix, b_levels) = split_share_prefix(b);
    if prefix != b_prefix {
        return Err(format!(
            "overlapping topics '{a}' and '{b}' would store a message twice: start both with the \
             same $share/GROUP/, or neither"
        ));
    }

    let mut a_levels = a_levels.split('/');
    let mut b_levels = b_levels.split('/');
    let mut levels = Vec::new();
    while levels.last() != Some(&"#") {
        levels.push(match (a_levels.next(), b_levels.next()) {
            (None, None) => break,
            (Some("#") | None, _) | (_, Some("#") | None) => "#",
            (Some(a), Some(b)) if a == b => a,
            _ => "+",
        });
    }
    Ok(format!("{prefix}{}", levels.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disjoint(patterns: &str) -> Result<String, String> {
        let parse = |pattern| format!("{pattern}=a.t").parse().unwrap();
        let templates: Vec<TopicTemplate> = patterns.split(' ').map(parse).collect();
        TopicFilters::new(&templates).map(|filters| filters.disjoint.join(" "))
    }

    #[test]
    fn only_overlapping_filters_are_merged() {
        for (patterns, expected) in [
            ("a/+/x a/+/y a/+", "a/+/x a/+/y a/+"),
            ("a/{id}/x a/+/x", "a/+/x"),
            ("a/+/x a/+/#", "a/+/#"),
            ("a/# a", "a/#"),
            ("a/+/x a/y/+", "a/+/+"),
            ("a/z/z a/+/x b a/y/+", "b a/+/+"),
            ("# $SYS/+", "# $SYS/+"),
            ("$share/g/a/+ $share/g/a/b b", "$share/g/a/+ b"),
        ] {
            assert_eq!(disjoint(patterns).as_deref(), Ok(expected), "{patterns}");
        }
        assert!(disjoint("$share/g/a/+ a/b").is_err());
        assert!(disjoint("$share/g/a $share/h/a").is_err());
    }
}
