//! Functions for tests: the errors of checks, the recorded transcripts of `tests/golden`, and files of the Kubernetes
//! release.

#[expect(dead_code, reason = "the rest is for tests/integration")]
#[path = "../../tests/integration/support/skip.rs"]
mod skip;

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::field::Errors;
use crate::kinds::Kind;

/// Returns the errors that a check reports.
pub fn reported(check: impl FnOnce(&mut Errors)) -> Vec<String> {
    let mut errors = Errors::default();
    check(&mut errors);
    errors.kept().iter().map(ToString::to_string).collect()
}

/// Returns the errors of an object.
pub fn validated(kind: &dyn Kind, object: &Value) -> Vec<String> {
    reported(|errors| kind.validate(object, errors))
}

/// The root directory of the repository.
fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Returns the transcripts of a category.
pub fn golden(category: &str) -> Vec<Value> {
    let files = files(&root().join("tests/golden").join(category), "json");
    assert!(!files.is_empty(), "no transcripts in tests/golden/{category}");
    files.iter().map(|file| serde_json::from_slice(&std::fs::read(file).expect("readable")).expect("JSON")).collect()
}

/// Returns a directory with files of the Kubernetes release. Without it, the test is skipped. The files are next to the
/// repository on machines where the tables are generated. They aren't part of it, because the texts in the OpenAPI
/// documents belong to Kubernetes.
pub fn release(name: &str) -> Option<PathBuf> {
    let dir = root().join("../shared/kubernetes-1.36").join(name);
    if !dir.exists() {
        skip::skip(&format!("../shared/kubernetes-1.36/{name} is missing (see CONTRIBUTING.md)"));
        return None;
    }
    Some(dir)
}

pub fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut found: Vec<PathBuf> = entries
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|e| e == extension))
        .collect();
    found.sort();
    found
}
