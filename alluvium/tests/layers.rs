//! Checks the imports of the large crates against the layers in `docs/design/architecture.md`.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns each directory with the depth of each of its modules.
fn documented_layers(root: &Path) -> Vec<(PathBuf, HashMap<String, usize>)> {
    let page = fs::read_to_string(root.join("docs/design/architecture.md")).unwrap();
    let (_, rest) = page.split_once("\"may import\":\n\n```text\n").unwrap();
    let block = rest.split("```").next().unwrap().replace("\n ", " ");
    let parse_line = |line: &str| {
        let (directory, layers) = line.split_once(' ').unwrap();
        let depths = layers.split('>').enumerate().flat_map(|(depth, layer)| {
            layer
                .split(',')
                .map(move |name| (name.trim().to_owned(), depth))
        });
        (root.join(directory), depths.collect())
    };
    block.lines().map(parse_line).collect()
}

/// Returns the code of the file or directory `path`, without its tests and comments.
fn product_code(path: &Path) -> String {
    if path
        .file_stem()
        .unwrap()
        .to_str()
        .unwrap()
        .ends_with("tests")
    {
        return String::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .map(|entry| product_code(&entry.unwrap().path()))
            .collect();
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    code.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect()
}

/// Returns the first name of each path in `code` that starts with `prefix`, also within braces.
fn imported_names<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    code.split(prefix).skip(1).flat_map(|rest| {
        let paths = match rest.strip_prefix('{') {
            Some(group) => group.split(';').next().unwrap().split(',').collect(),
            None => vec![rest],
        };
        let is_boundary = |c: char| !c.is_alphanumeric() && c != '_';
        paths
            .into_iter()
            .filter_map(move |path| path.trim().split(is_boundary).next())
    })
}

#[test]
fn modules_import_only_from_their_own_layer_and_below() {
    let mut violations = Vec::new();
    for (directory, depths) in documented_layers(Path::new("..")) {
        let (_, inner) = directory.to_str().unwrap().split_once("/src").unwrap();
        let prefix = format!("crate{}::", inner.replace('/', "::"));
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            let module = path.file_stem().unwrap().to_str().unwrap();
            let Some(depth) = depths.get(module) else {
                assert!(["lib", "mod"].contains(&module), "{path:?} has no layer");
                continue;
            };

            let code = product_code(&path);
            let upward = imported_names(&code, &prefix)
                .filter(|name| depths.get(*name).is_some_and(|other| other < depth));
            violations.extend(upward.map(|name| format!("{path:?} imports {name}")));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
