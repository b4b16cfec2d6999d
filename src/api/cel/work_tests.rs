//! Tests that the work of compiling and running an expression is bounded, also where cel-go charges nothing for it.

use serde_json::{Value as Json, json};

use super::*;
use crate::growth::excess;

fn is_too_large(expression: &str) -> bool {
    let problem = compile(expression, &Scope::device(), Output::Any).err();
    problem.is_some_and(|problem| problem.to_string().contains("the type of the expression is too large"))
}

#[test]
fn short_expression_cannot_use_a_large_type_often() {
    let doubled = format!("[{{1: 1}}]{}", ".map(a, {type(a): a})".repeat(7));
    assert!(!is_too_large("[{1: 1}].map(a, {type(a): a})"));
    assert!(is_too_large(&format!("{doubled}.map(a, [{}])", "a,".repeat(100))));
}

#[test]
fn long_chain_of_type_variables_fits_the_stack() {
    let expression = format!("[[]].all(a, {})", vec!["a==[]"; 14_000].join("&&"));
    let thread = thread::Builder::new().stack_size(1 << 20).spawn(move || is_too_large(&expression));
    assert!(thread.expect("a thread").join().expect("no panic"));
}

#[test]
fn compilation_grows_linearly_with_field_names() {
    let fields = |count: usize| format!("[{}]", (0..count).map(|i| format!("object.a{i:04},")).collect::<String>());
    let scope = Scope::condition(false);
    assert_eq!(excess(fields, |text| drop(compile(text, &scope, Output::Any).expect("valid"))), None);
}

#[test]
fn only_the_first_syntax_errors_of_an_object_are_located() {
    let mut errors = Errors::default();
    for _ in 0..100 {
        check("a b", &Scope::device(), Output::Any, &Path::new("e"), &mut errors);
    }
    let located = errors.kept().iter().filter(|error| error.detail.contains("<input>:1:3")).count();
    assert_eq!((located, errors.count()), (10, 100));
}

#[test]
fn declaring_a_schema_grows_linearly() {
    let required = |count: usize| {
        let names: Vec<String> = (0..count).map(|i| format!("a{i:04}")).collect();
        let properties: Json = names.iter().map(|name| (name.clone(), json!({"type": "string"}))).collect();
        json!({"type": "object", "required": names, "properties": properties})
    };
    assert_eq!(excess(required, |schema| drop(Decl::of_schema(schema, false))), None);

    // The name of each type contains the names of the enclosing fields.
    let long = "a".repeat(100_000);
    let inner = json!({"type": "object", "properties": {"b": {"type": "object"}}});
    let decl = Decl::of_schema(&json!({"type": "object", "properties": {&long: inner}}), false).expect("a type");
    assert!(decl.property(&long).and_then(|inner| inner.property("b")).expect("a field").of.name().len() < 2000);
}
