//! Changes the name of a database in the queries of its plain views, for a copy of the database.
//!
//! A view reads only its own database, but may name it, as in `acme.fridge` or `"acme/week".fridge`.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::DatabaseSchema;
use model::plain_view::MAX_VIEW_BYTES;
use model::policy::{policy_database, split_policy};
use model::schema::sql_name;
use sql::limits::tokenize;

use super::table::text_before;
use crate::names::CATALOG;

/// Makes the plain views of `policies`, which belong to one database, name `new` in its place.
pub fn rename_database_in_views(policies: &mut [DatabaseSchema], new: &str) {
    let mut objects: BTreeSet<Arc<str>> = BTreeSet::new();
    for policy in &*policies {
        objects.extend(policy.tables.keys().cloned());
        objects.extend(policy.views().map(|(_, view)| view.definition.name.clone()));
        for view in policy.plain_views.values() {
            objects.insert(view.name.clone());
            objects.extend(view.database_alias.clone());
        }
    }

    for policy in policies {
        let old = policy.base_name().to_owned();
        for view in policy.plain_views.values_mut() {
            let query = rename_database(&view.query, &old, new, &objects);
            Arc::make_mut(view).query = query.into();
        }
    }
}

/// Replaces the database `old` wherever it qualifies one of `objects`. A table or an alias of that
/// name qualifies columns instead.
fn rename_database(query: &str, old: &str, new: &str, objects: &BTreeSet<Arc<str>>) -> String {
    // A query that cannot be read fails in the copy as it does in the original.
    let tokens = tokenize(query, MAX_VIEW_BYTES).unwrap_or_default();
    let word = |index: usize| match &tokens.get(index)?.token {
        Token::Word(word) => Some(word.value.as_str()),
        _ => None,
    };
    let is_period = |index: usize| tokens.get(index).is_some_and(|t| t.token == Token::Period);

    let mut renamed = String::new();
    let mut copied = 0;
    for (index, TokenWithSpan { span, .. }) in tokens.iter().enumerate() {
        let Some((database, policy)) = word(index).map(split_policy) else {
            continue;
        };
        let is_first = index < 2 || !is_period(index - 1) || word(index - 2) == Some(CATALOG);
        let names_object = word(index + 2).is_some_and(|name| objects.contains(name));
        if database == old && is_first && is_period(index + 1) && names_object {
            renamed += &text_before(query, Some(span.start))[copied..];
            renamed += &sql_name(&policy_database(new, policy.unwrap_or_default()));
            copied = text_before(query, Some(span.end)).len();
        }
    }
    renamed + &query[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_qualifiers_of_tables_are_renamed() {
        let objects = BTreeSet::from(["acme", "fridge", "public"].map(Arc::from));
        for (query, expected) in [
            (
                "SELECT 'acme.fridge', é FROM acme.fridge\nJOIN \"acme/week\" . fridge",
                "SELECT 'acme.fridge', é FROM old.fridge\nJOIN \"old/week\" . fridge",
            ),
            (
                "SELECT acme.v, acme.acme.v FROM alluvium.acme.acme, acme.public.fridge",
                "SELECT acme.v, old.acme.v FROM alluvium.old.acme, old.public.fridge",
            ),
            (
                "SELECT acme FROM latest(acme.fridge), acme2.fridge",
                "SELECT acme FROM latest(old.fridge), acme2.fridge",
            ),
        ] {
            let renamed = rename_database(query, "acme", "copy_1", &objects);
            assert_eq!(renamed, expected.replace("old", "copy_1"));
        }
    }
}
