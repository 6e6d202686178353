//! Tries every keyword of the parser as the name of a column and of a table, without quotes.

use std::collections::HashMap;

use ::sql::syntax::dialect::AlluviumDialect;
use datafusion::sql::sqlparser::keywords::ALL_KEYWORDS;
use datafusion::sql::sqlparser::parser::Parser;
use query::RunOptions;
use test_support::TestNode;

/// Queries in which `@` is a column of the table `#`, or a table. All of them should work.
const COMMON: [&str; 13] = [
    "SELECT @ FROM # ORDER BY time",
    "SELECT @, v FROM # ORDER BY time",
    "SELECT v, @, time FROM # ORDER BY time",
    "SELECT v, @ FROM # ORDER BY time",
    "SELECT v FROM # WHERE @ > 5 AND @ IN (7) ORDER BY v",
    "SELECT count(*) FROM # GROUP BY v > 0, @ ORDER BY 1",
    "SELECT v FROM # ORDER BY time > now(), @ DESC, v",
    "SELECT max(@), count(DISTINCT @) FILTER (WHERE @ < 5) FROM #",
    "SELECT DISTINCT @ FROM # ORDER BY 1",
    "SELECT DISTINCT ON (v) @ AS x FROM # ORDER BY v",
    "SELECT CASE WHEN @ > 5 THEN @ END AS x FROM # ORDER BY time",
    "SELECT v FROM @ WHERE v > 1",
    "SELECT a.v FROM # a, @ ORDER BY 1",
];

/// Queries in which the keyword may have another meaning.
const AMBIGUOUS: [&str; 6] = [
    "SELECT @ - 1 AS x FROM # ORDER BY time",
    "SELECT @ * v AS x FROM # ORDER BY time",
    "SELECT v, @ x FROM # ORDER BY time",
    "SELECT count(*) FROM # GROUP BY @ ORDER BY 1",
    "SELECT v FROM # ORDER BY @, v",
    "SELECT x.v FROM @ x ORDER BY 1",
];

/// Returns the syntax trees of all queries for `name`, with `@` in its place.
fn parse_all(name: &str) -> Vec<String> {
    let parse = |template: &&str| {
        let sql = template.replace('#', "t0").replace('@', name);
        let tree = Parser::parse_sql(&AlluviumDialect::default(), &sql);
        format!("{tree:?}").replace(&format!("\"{name}\""), "@")
    };
    COMMON.iter().chain(&AMBIGUOUS).map(parse).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn keyword_works_as_a_name_or_the_error_shows_it_in_quotes() {
    let node = TestNode::start().await;
    let mut plain_trees = HashMap::new();
    let mut failures = Vec::new();

    let keywords = ALL_KEYWORDS.iter().map(|keyword| keyword.to_lowercase());
    for keyword in keywords.filter(|keyword| !keyword.contains('-') && keyword != "time") {
        // Only the queries that parse differently for a plain name need to run. The trees contain
        // positions, so that name has the same length.
        let plain = plain_trees
            .entry(keyword.len())
            .or_insert_with(|| parse_all(&"q".repeat(keyword.len())));
        let trees = parse_all(&keyword).into_iter().zip(plain.iter());
        let templates = COMMON.iter().chain(&AMBIGUOUS).zip(trees);
        let special: Vec<_> = templates
            .filter_map(|(template, (tree, plain))| (tree != *plain).then_some(template))
            .collect();
        if special.is_empty() {
            continue;
        }

        let table = format!("with_{keyword}");
        let rows = [(1, 7), (2, 3), (3, 7)]
            .map(|(v, value)| format!("{table} v={v},{keyword}={value} {v}\n{keyword} v={v} {v}"));
        node.write(&rows.join("\n")).await;

        let quoted = format!("\"{keyword}\"");
        let is_value = ["null", "true", "false", "session_user"].contains(&keyword.as_str())
            || keyword.starts_with("current_");
        for template in special {
            let may_fail = is_value || AMBIGUOUS.contains(template);
            let template = template.replace('#', &table);
            let expected = node.query(&template.replace('@', &quoted)).await;
            let sql = template.replace('@', &keyword);
            match node.try_query(&sql, RunOptions::unrestricted()).await {
                Ok(rows) if rows == expected => {}
                Err(error) if may_fail && error.to_string().contains(&quoted) => {}
                result => failures.push(format!("{sql}: {result:?}, expected {expected:?}")),
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
