//! The directories of `shard` are layers, and no files of the state machine import each other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const LAYERS: [&str; 9] = [
    "engine", "queue", "delivery", "accounts", "groups", "recovery", "split", "commands", "read",
];

/// A file, as its directory and its module name.
type Module = (String, String);

/// Returns the modules of a directory with their code, without comments and tests.
fn modules(directory: &Path) -> Vec<(Module, String)> {
    let name = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|it| it.unwrap().path());
    let paths = paths.filter(|path| !["mod", "tests"].contains(&&name(path)[..]));
    let module = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
        let code: String = lines.filter(|it| !it.trim().starts_with("//")).collect();
        ((name(directory), name(&path)), code)
    };
    paths.map(module).collect()
}

/// Returns the modules that follow each occurrence of `prefix`: one name, or a list in braces.
fn names_after<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let paths = code
        .split(prefix)
        .skip(1)
        .flat_map(|rest| match rest.strip_prefix('{') {
            Some(list) => list.split('}').next().unwrap().split(',').collect(),
            None => vec![rest],
        });
    let is_separator = |it: char| !it.is_alphanumeric() && it != '_';
    paths.filter_map(move |path| {
        path.trim()
            .split(is_separator)
            .next()
            .filter(|it| !it.is_empty())
    })
}

/// Returns the imports of each module of the layers and of `rows`.
fn imports() -> BTreeMap<Module, BTreeSet<Module>> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let directories = fs::read_dir(source.join("shard")).unwrap();
    let directories = directories.map(|it| it.unwrap().path());
    let directories = directories.filter(|path| path.is_dir() && !path.ends_with("tests"));
    let all = directories
        .chain([source.join("rows")])
        .flat_map(|it| modules(&it));
    let all: BTreeMap<_, _> = all.collect();
    let imports = all.iter().map(|(module, code)| {
        let siblings = names_after(code, "super::").map(|it| (module.0.clone(), it.to_owned()));
        let mut imported: BTreeSet<Module> = siblings.collect();
        for layer in names_after(code, "crate::shard::") {
            let prefix = format!("crate::shard::{layer}::");
            let names = names_after(code, &prefix).map(|it| (layer.to_owned(), it.to_owned()));
            let names: Vec<_> = names.collect();
            assert!(
                !names.is_empty(),
                "{module:?} must import {layer} from its layer"
            );
            imported.extend(names);
        }
        for it in &imported {
            assert!(
                all.contains_key(it),
                "{module:?} must import {it:?} from its file"
            );
        }
        (module.clone(), imported)
    });
    imports.collect()
}

#[test]
fn layers_import_only_earlier_ones() {
    let rank = |(directory, _): &Module| {
        let mut order = ["rows"].iter().chain(&LAYERS);
        order
            .position(|it| it == directory)
            .expect("each directory is a layer")
    };
    for (module, imported) in imports() {
        for other in imported {
            assert!(
                rank(&other) <= rank(&module),
                "{module:?} imports {other:?}"
            );
        }
    }
}

#[test]
fn files_form_no_cycle() {
    let mut remaining = imports();
    assert!(remaining.values().map(BTreeSet::len).sum::<usize>() > 100);
    for _ in 0..remaining.len() {
        let modules: BTreeSet<Module> = remaining.keys().cloned().collect();
        remaining.retain(|_, imported| !imported.is_disjoint(&modules));
    }
    assert!(
        remaining.is_empty(),
        "in or above a cycle: {:?}",
        remaining.keys()
    );
}
