//! The modules of this crate and of the store below it form a stack: no module imports one that depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Folders whose modules are checked, and the path that precedes a module's name in an import.
const FOLDERS: [(&str, &str); 10] = [
    ("src", "crate::"),
    ("src/consensus", "super::"),
    ("src/fencing", "super::"),
    ("src/log", "super::"),
    ("src/model", "super::"),
    ("src/offline", "super::"),
    ("src/peer", "super::"),
    ("src/runtime", "super::"),
    ("src/upkeep", "super::"),
    ("../storage/src", "crate::"),
];
/// The crate's root and the simulator, which tests alone import.
const ABOVE_ALL: [&str; 3] = ["lib", "mod", "simulation"];

fn sources(path: PathBuf) -> Vec<PathBuf> {
    match std::fs::read_dir(&path) {
        Ok(entries) => entries.flat_map(|entry| sources(entry.unwrap().path())).collect(),
        Err(_) => vec![path],
    }
}

/// The modules that a source names, without its unit tests.
fn named(source: &Path, prefix: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(source).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let code = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let names = code.flat_map(|line| line.split(prefix).skip(1));
    names.map(|rest| rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()).collect()
}

#[test]
fn modules_import_only_from_those_below() {
    for (folder, prefix) in FOLDERS {
        let mut imports = BTreeMap::new();
        for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
            if !ABOVE_ALL.contains(&&*name) {
                let files = sources(path).into_iter().filter(|file| !file.ends_with("tests.rs"));
                let mut names: BTreeSet<_> = files.flat_map(|file| named(&file, prefix)).collect();
                names.remove(&name);
                imports.entry(name).or_insert_with(BTreeSet::new).append(&mut names);
            }
        }
        assert!(imports.len() > 3, "{folder} has only {imports:?}");
        // Removes modules without remaining imports until only cycles are left.
        loop {
            let left: BTreeSet<_> = imports.keys().cloned().collect();
            imports.retain(|_, names| names.iter().any(|name| left.contains(name)));
            if imports.len() == left.len() {
                break;
            }
        }
        assert!(imports.is_empty(), "modules of {folder} import each other: {imports:#?}");
    }
}
