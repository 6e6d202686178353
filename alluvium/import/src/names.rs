//! Gives the columns of a file their names in the table.
//!
//! A name that differs from exactly one column of the table only in case, blanks, `_` or `-` is that
//! column, unless the file or the table also has the exact name.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;

use ingest::formats::json::{Role, Row, RowValue};
use ingest::mapping::spelling;
use ingest::rows::FALLBACK_TIME_KEY;
use model::schema::TIME_COLUMN;
use model::text::shell_word;

use crate::error::{Error, Result};
use crate::item::ReadContext;

/// Maximum number of the keys of JSON that are remembered. No table can have as many columns.
const MAX_KEYS: usize = 1 << 16;

/// Returns the name of each column of `header`, or `None` if `--ignore` leaves it out. A repeated
/// name gets a number.
pub(crate) fn resolve_header(
    header: &[String],
    context: &ReadContext,
) -> Result<Vec<Option<String>>> {
    let numbered = number_repeats(header);
    let mut names: Vec<Option<&str>> = numbered.iter().map(|name| Some(name.as_str())).collect();
    for ignored in &context.options.structure.ignored {
        let by_number = || ignored.parse::<usize>().ok()?.checked_sub(1);
        let column = find(numbered.iter().map(String::as_str), ignored).or_else(by_number);
        let column = column.and_then(|column| names.get_mut(column));
        *column.ok_or_else(|| not_found(ignored, numbered.iter()))? = None;
    }

    let kept: Vec<&str> = names.iter().flatten().copied().collect();
    let renames = match_columns(&kept, &[], context);
    check_constant_tags(&kept, context)?;
    let rename = |name: &str| renames.get(name).copied().unwrap_or(name).to_owned();
    Ok(names.into_iter().map(|name| name.map(rename)).collect())
}

/// Returns the table's spelling of each of `names` that has another one. `extra` are further names
/// that count as columns.
pub(crate) fn match_columns<'n, 'a>(
    names: &[&'n str],
    extra: &[&'a str],
    context: &'a ReadContext,
) -> HashMap<&'n str, &'a str> {
    let existing = &context.existing;
    let mapping = &context.options.mapping;
    let mut columns = by_letters(existing.columns.keys().map(String::as_str));
    for name in extra.iter().copied().chain(existing.device_tag.as_deref()) {
        columns.entry(letters(name)).or_insert(Some(name));
    }

    // A column that a flag supplies is not in the file under another name.
    let constants = context.options.structure.constant_tags.iter();
    let device = existing.device_tag.as_deref();
    let supplied: HashSet<&str> = constants
        .map(|tag| tag.name.as_str())
        .chain(device.filter(|_| mapping.device_key.is_some()))
        .collect();
    let is_settled = |name: &str| {
        existing.columns.contains_key(name)
            || mapping.device_key.as_deref() == Some(name)
            || mapping.time_key.as_deref() == Some(name)
            || mapping.time_keys().any(|key| key == name)
    };

    let renames = by_letters(names.iter().copied()).into_iter();
    let renames = renames.filter_map(|(letters, name)| {
        let name = name.filter(|name| !letters.is_empty() && !is_settled(name))?;
        let column = (*columns.get(&letters)?)?;
        (name != column && !supplied.contains(column)).then_some((name, column))
    });
    renames.collect()
}

/// Returns the characters by which names are compared. A separator counts between two digits, and
/// `-` at the end of a word, because `pm1_0` is not `pm10`, and `A-` is not `A`.
fn letters(name: &str) -> String {
    let is_separator = |c: char| matches!(c, '_' | '-') || c.is_whitespace();
    let mut letters = String::new();
    let mut rest = name;
    while let Some(start) = rest.find(is_separator) {
        letters.extend(spelling::letters(&rest[..start]));
        let tail = &rest[start..];
        rest = tail.trim_start_matches(is_separator);
        let gap = &tail[..tail.len() - rest.len()];

        let is_digit = |c: char| c.is_ascii_digit();
        if (rest.is_empty() && gap.contains('-')) || gap.starts_with("- ") {
            letters.push('-');
        } else if letters.ends_with(is_digit) && rest.starts_with(is_digit) {
            letters.push('_');
        }
    }
    letters.extend(spelling::letters(rest));
    letters
}

/// Indexes `names` by their [`letters`]. The value is `None` if several have the same.
fn by_letters<'n>(names: impl Iterator<Item = &'n str>) -> HashMap<String, Option<&'n str>> {
    let mut index = HashMap::new();
    for name in names {
        let entry = index.entry(letters(name));
        entry.and_modify(|only| *only = None).or_insert(Some(name));
    }
    index
}

/// Returns the index of the name that is `wanted`, or else of the only one that is spelled like it.
fn find<'n>(names: impl Iterator<Item = &'n str> + Clone, wanted: &str) -> Option<usize> {
    names.clone().position(|name| name == wanted).or_else(|| {
        let mut similar = names
            .enumerate()
            .filter(|(_, n)| letters(n) == letters(wanted));
        let (index, _) = similar.next()?;
        similar.next().is_none().then_some(index)
    })
}

fn not_found<'n>(column: &str, available: impl Iterator<Item = &'n String>) -> Error {
    Error::ColumnNotFound {
        column: column.to_owned(),
        available: available.cloned().collect(),
    }
}

/// Appends `_2`, `_3` and so on to the repeats of a name, skipping the names that `header` has.
fn number_repeats(header: &[String]) -> Vec<String> {
    let taken: HashSet<&String> = header.iter().collect();
    let mut counts = HashMap::<&str, usize>::new();
    let numbered = header.iter().map(|name| {
        let count = counts.entry(name.as_str()).or_default();
        loop {
            *count += 1;
            if *count == 1 || name.is_empty() {
                return name.clone();
            }
            let numbered = format!("{name}_{count}");
            if !taken.contains(&numbered) {
                return numbered;
            }
        }
    });
    numbered.collect()
}

/// Fails if the file has a column that `--tag` sets.
fn check_constant_tags(names: &[&str], context: &ReadContext) -> Result<()> {
    for tag in &context.options.structure.constant_tags {
        if let Some(name) = names
            .iter()
            .find(|name| context.rename_for_device(name) == tag.name)
        {
            return Err(Error::refused(format!(
                "--tag sets '{}', which the file has too: remove that flag, or specify --ignore {}",
                tag.name,
                shell_word(name)
            )));
        }
    }
    Ok(())
}

/// The new name and role of a key of JSON, or `None` if it is left out.
pub(crate) type KeyChange<'a> = Option<(&'a str, Role)>;

/// Returns `value` after the `change` of its key, if there is one, or `None` if it is left out.
#[inline]
pub(crate) fn apply_change<'r>(
    value: RowValue<'r>,
    change: Option<KeyChange<'r>>,
) -> Option<RowValue<'r>> {
    match change {
        Some(change) if !matches!(value.role, Role::Time(_)) => {
            change.map(|(name, role)| RowValue {
                name,
                role,
                ..value
            })
        }
        _ => Some(value),
    }
}

/// The names of the flattened keys of one JSON file.
#[derive(Default)]
pub(crate) struct Keys<'a> {
    seen: BTreeSet<String>,
    /// The keys of the previous row, which the next one usually has too.
    previous: Vec<String>,
    /// The number of keys that `changes` takes into account.
    decided: usize,
    changes: Rc<HashMap<String, KeyChange<'a>>>,
}

impl<'a> Keys<'a> {
    #[inline]
    pub(crate) fn observe(&mut self, row: &Row<'_>) {
        for (position, value) in row.values().enumerate() {
            if position == self.previous.len() {
                self.previous.push(String::new());
            }
            if self.previous[position] != value.name {
                value.name.clone_into(&mut self.previous[position]);
                if self.is_new(value.name) {
                    self.seen.insert(value.name.to_owned());
                }
            }
        }
    }

    /// Returns whether observing `key` would add it.
    pub(crate) fn is_new(&self, key: &str) -> bool {
        self.seen.len() < MAX_KEYS && !self.seen.contains(key)
    }

    /// Returns the change that has been decided for `key`, if there is one.
    pub(crate) fn change(&self, key: &str) -> Option<KeyChange<'a>> {
        self.changes.get(key).copied()
    }

    /// Decides the names of the keys that have been observed.
    pub(crate) fn decide(&mut self, context: &'a ReadContext) -> Result<()> {
        if std::mem::replace(&mut self.decided, self.seen.len()) == self.seen.len() {
            return Ok(());
        }

        let options = &context.options;
        let ignored = options.structure.ignored.iter();
        let mut changes: HashMap<String, KeyChange<'a>> = ignored
            .filter_map(|path| Some((self.find(path)?.clone(), None)))
            .collect();
        let kept = self.seen.iter().filter(|key| !changes.contains_key(*key));
        let kept: Vec<&str> = kept.map(String::as_str).collect();
        check_constant_tags(&kept, context)?;

        let times = [TIME_COLUMN, FALLBACK_TIME_KEY];
        let lacks_time = options.mapping.time_key.is_none()
            && !options.mapping.is_senml
            && !options.allows_arrival_time
            && !times.iter().any(|key| kept.contains(key));
        let extra: &[&str] = if lacks_time { &times } else { &[] };
        for (key, column) in match_columns(&kept, extra, context) {
            let role = match column {
                TIME_COLUMN => Role::Time(0),
                FALLBACK_TIME_KEY if lacks_time => Role::FallbackTime,
                _ if context.is_declared_tag(column) => Role::Tag,
                _ => Role::Field,
            };
            changes.insert(key.to_owned(), Some((column, role)));
        }
        self.changes = Rc::new(changes);
        Ok(())
    }

    /// Returns the members of `row` that are not left out, with their names in the table.
    #[inline]
    pub(crate) fn values<'r, 's>(
        &self,
        row: &'r Row<'s>,
    ) -> impl Iterator<Item = RowValue<'r>> + use<'a, 'r, 's>
    where
        'a: 'r,
    {
        let changes = self.changes.clone();
        row.values()
            .filter_map(move |value| apply_change(value, changes.get(value.name).copied()))
    }

    /// Fails if `--ignore` names a key that no record has.
    pub(crate) fn check_ignored(&self, context: &ReadContext) -> Result<()> {
        let mut ignored = context.options.structure.ignored.iter();
        match ignored.find(|path| self.find(path).is_none()) {
            Some(path) if !self.seen.is_empty() => Err(not_found(path, self.seen.iter())),
            _ => Ok(()),
        }
    }

    /// Returns the key that `path` names. Dots may separate the keys of nested values.
    fn find(&self, path: &str) -> Option<&String> {
        let keys = || self.seen.iter().map(String::as_str);
        let index = find(keys(), path).or_else(|| find(keys(), &path.replace('.', "_")))?;
        self.seen.iter().nth(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_get_the_next_free_number() {
        let header = ["v", "v", "", "", "v_2", "v"].map(str::to_owned);
        assert_eq!(number_repeats(&header), ["v", "v_3", "", "", "v_2", "v_4"]);
    }
}
