//! Time and memory that custom resources take: `cargo run --release --example custom_bench`.

use std::hint::black_box;
use std::time::Instant;

use kontiki_api::codec::{Media, Validation, encode_for_store};
use kontiki_api::custom::Definition;
use kontiki_api::field::Errors;
use kontiki_api::kinds::Kind;
use kontiki_chaos::objects::{definition, widget};
use serde_json::Value;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The best of ten rounds.
fn measure(what: &str, mut step: impl FnMut()) {
    const ROUND: usize = 200;
    let mut best = u128::MAX;
    for _ in 0..10 {
        let start = Instant::now();
        (0..ROUND).for_each(|_| step());
        best = best.min(start.elapsed().as_nanos() / ROUND as u128);
    }
    println!("{what:<44}{best:>9} ns");
}

/// The memory of this process that is its own, in KB.
fn resident() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or_default()
}

fn main() {
    let source = definition(0);
    let definition_0 = Definition::compile(&source);
    let Some(version) = definition_0.version("v1") else { return };
    let body = widget(0, "one").to_string();
    println!("a schema of {} bytes, an object of {} bytes", source.to_string().len(), body.len());

    let read = || version.decode(Media::Json, body.as_bytes(), Validation::Warn).map(|(object, _)| object);
    let Ok(decoded) = read() else { return };
    let mut complete = decoded.clone();
    version.default(&mut complete);
    version.canonicalize(&mut complete);
    let Ok((stored, _)) = encode_for_store(&complete) else { return };
    let validate = |object: &Value, old: Option<&Value>| {
        let mut errors = Errors::default();
        match old {
            Some(old) => version.validate_update(object, old, &mut errors),
            None => version.validate(object, &mut errors),
        }
        assert!(errors.is_empty(), "{:?}", errors.kept());
    };
    measure("compile a definition", || drop(black_box(Definition::compile(&source))));
    measure("compile it and use it once", || {
        let definition = Definition::compile(&source);
        let Some(version) = definition.version("v1") else { return };
        version.node();
        version.validate(&complete, &mut Errors::default());
    });
    measure("decode an object", || drop(black_box(read())));
    measure("defaults", || version.default(black_box(&mut decoded.clone())));
    measure("canonicalize", || version.canonicalize(black_box(&mut complete.clone())));
    measure("validate", || validate(&complete, None));
    measure("validate an update", || validate(&complete, Some(&complete)));
    measure("read from the store", || assert!(version.is_settled(black_box(&stored))));
    measure("read after the schema has changed", || version.refresh(black_box(&mut complete.clone())));
    measure("decode, defaults, canonicalize and validate", || {
        let Ok(mut object) = read() else { return };
        version.default(&mut object);
        version.canonicalize(&mut object);
        validate(&object, None);
    });

    const DEFINITIONS: usize = 500;
    let before = resident();
    let all: Vec<Definition> = (0..DEFINITIONS).map(|n| Definition::compile(&definition(n))).collect();
    let unused = resident();
    for (n, definition) in all.iter().enumerate() {
        let Some(version) = definition.version("v1") else { return };
        let Ok((mut object, _)) =
            version.decode(Media::Json, widget(n, "one").to_string().as_bytes(), Validation::Warn)
        else {
            return;
        };
        version.default(&mut object);
        version.canonicalize(&mut object);
        version.validate(&object, &mut Errors::default());
    }
    let used = resident();
    println!(
        "memory of a definition: {} KB unused, {} KB used",
        (unused - before) / DEFINITIONS,
        (used - before) / DEFINITIONS
    );
}
