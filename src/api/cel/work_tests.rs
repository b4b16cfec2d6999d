//! Tests that the work of compiling and running an expression is bounded, also where cel-go charges nothing for it.

use kontiki_test_support::growth::excess;
use serde_json::{Value as Json, json};

use super::*;

const ITEMS: usize = 2000;

/// The result of an expression, or the limit of ours that it exceeds.
type Outcome = Result<Result<Json, RunError>, OwnLimit>;

/// Runs an expression of a policy. Returns its result and what is left of the budget.
fn run(expression: &str, object: &Json) -> (Outcome, Budget) {
    run_with_variables(&[], expression, object)
}

/// Like [`run`], with the variables `v0`, `v1` and so on.
fn run_with_variables(variables: &[String], expression: &str, object: &Json) -> (Outcome, Budget) {
    let mut scope = Scope::policy(false, false, true);
    let mut programs = Vec::new();
    for (index, text) in variables.iter().enumerate() {
        let name = format!("v{index}");
        let program = compile(text, &scope, Output::Any).expect(text);
        scope.declare(&name, program.of().clone());
        programs.push((name, program));
    }

    let program = compile(expression, &scope, Output::Any).expect(expression);
    let base = [("object", Value::json(object))];
    let composed = Composed::new(&base, &programs);
    let mut budget = Budget::new(RUNTIME_BUDGET);
    let outcome = program.run_within(&composed, &mut budget).map(|result| result?.to_json());
    budget.cost -= composed.take_cost();
    (outcome, budget)
}

fn is_too_large(expression: &str) -> bool {
    let problem = compile(expression, &Scope::device(), Output::Any).err();
    problem.is_some_and(|problem| {
        problem.is_own_limit() && problem.to_string().contains("the type of the expression is too large")
    })
}

#[test]
fn cost_of_a_huge_flatten_depth_does_not_wrap() {
    let (result, _) = run("object.flatten(9223372036854775807)", &json!([[1], [2], [3]]));
    assert_eq!(result, Ok(Err(RunError::OutOfBudget)));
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

#[test]
fn reading_a_large_value_for_each_item_is_charged() {
    let map: Json = (0..ITEMS).map(|i| (format!("a{i}"), Json::Null)).collect();
    let text = "a".repeat(8 * ITEMS);
    let object = json!({"list": vec![""; ITEMS], "map": map, "text": text, "texts": [text]});
    let mut cheap = Vec::new();
    for step in [
        "x != object.text",
        "object.text.size() > 0",
        "!isURL(object.text)",
        "int(object.text) > 0",
        "object.map[object.text] == x",
        "object.texts == object.texts",
        "object.map.exists(key, true)",
        "object.list.indexOf(x) == 0",
        "object.list.filter(y, false) == []",
    ] {
        let (_, budget) = run(&format!("object.list.all(x, {step})"), &object);
        if budget.work.steps() < ITEMS * ITEMS {
            cheap.push((step, budget.work.steps()));
        }
    }
    assert_eq!(cheap, []);
}

#[test]
fn comparing_nested_sets_is_charged() {
    let set = json!({"type": "array", "items": {"type": "integer"}, "x-kubernetes-list-type": "set"});
    let schema = json!({"type": "object", "properties": {"set": set}});
    let scope = Scope::rule(&Decl::of_schema(&schema, false).expect("a type"), false);
    let program = compile("self.set.all(x, self == self)", &scope, Output::Rule).expect("a rule");
    let object = json!({"set": (0..200).collect::<Json>()});
    let mut budget = Budget::new(RUNTIME_BUDGET);
    assert!(matches!(program.run_within(&[("self", Value::json(&object))], &mut budget), Ok(Ok(_))));
    assert!(budget.work.steps() >= 200 * 200 * 16);
}

#[test]
fn empty_sets_are_compared_in_constant_time() {
    let object = |count: usize| json!({"all": (0..count).collect::<Json>(), "sets": vec![json!([]); count / 8]});
    let expression = "object.sets.all(x, sets.contains(object.all, x))";
    assert_eq!(excess(object, |object| assert_eq!(run(expression, object).0, Ok(Ok(json!(true))))), None);
}

#[test]
fn regular_expressions_from_an_object_are_charged() {
    let matches = |text: &str, pattern: &str| run("object[0].matches(object[1])", &json!([text, pattern]));
    let (result, budget) = matches("Ab", r"(?i)^[\pL\S]{1,5}$");
    assert!(result == Ok(Ok(json!(true))) && budget.work.steps() > 64 << 10, "{result:?}");
    // The classes take milliseconds to build, even if the expression is malformed in the end.
    let (result, budget) = matches("a", &format!("(?i){}(", r"\pL".repeat(100)));
    assert!(matches!(result, Ok(Err(RunError::Failed(_)))) && budget.work.steps() > 1 << 20, "{result:?}");
    // The automaton has a thousand states, which can all be active for each character.
    assert_eq!(matches(&"a".repeat(1_000_000), "[ab]*a[ab]{999}c").0, Err(OwnLimit::Steps));
}

#[test]
fn list_of_patterns_is_compiled_once_and_costs_what_it_does_in_kubernetes() {
    let patterns: Json = (10..30).map(|n| format!("^.*_SECRET{n}$")).collect();
    let object = json!({"names": vec!["APP_SETTING"; 100], "patterns": patterns});
    let (result, budget) = run("object.names.all(n, !object.patterns.exists(p, n.matches(p)))", &object);
    let (_, literal) = run("object.names.all(n, !object.patterns.exists(p, n.matches('^.*_SECRET00$')))", &object);
    assert_eq!(result, Ok(Ok(json!(true))));
    // The only difference is the cost of reading `p`.
    assert_eq!(literal.cost - budget.cost, 100 * 20);

    // Kubernetes' limit is reached before ours.
    let cost = (RUNTIME_BUDGET - budget.cost) as usize;
    assert!(budget.work.steps() < 4 * work::STEPS_PER_COST * cost, "{} steps, cost {cost}", budget.work.steps());
}

#[test]
fn absorbed_error_costs_no_more_than_in_kubernetes() {
    let object = json!({"metadata": {"finalizers": vec!["a"; 10]}, "data": {"s": "ab"}});
    // The costs were measured with kube-apiserver 1.34.
    for (step, upstream_cost) in [
        ("x.absent == ''", 64),
        ("has(object.absent.a.b.c)", 54),
        ("object.absent.a.size() + 1 > 2", 94),
        ("object.absent.a.b.c.startsWith(object.data.s)", 104),
        ("object.absent.replace(object.data.s, object.data.s) == object.data.s", 104),
    ] {
        let (_, budget) = run(&format!("object.metadata.finalizers.exists(x, {step}) || true"), &object);
        let cost = RUNTIME_BUDGET - budget.cost;
        assert!((upstream_cost / 2..=upstream_cost).contains(&cost), "{step}: {cost}");
    }
}

#[test]
fn nothing_absorbs_our_limits() {
    let object = json!({"text": "a".repeat(1_000_000), "wide": "a{999}b", "large": "a".repeat(70_000)});
    for (exceeding, limit) in [
        ("object.text.matches(object.wide)", OwnLimit::Steps),
        ("object.large.replace('a', object.large) == ''", OwnLimit::Memory),
        ("''.matches(object.large)", OwnLimit::PatternSize),
        ("''.find(object.large) == ''", OwnLimit::PatternSize),
        ("''.findAll(object.large) == []", OwnLimit::PatternSize),
    ] {
        for context in ["X", "X || true", "X && false", "[1, 2].exists(n, n == 2 || X)", "object.absent || X"] {
            for operand in [exceeding, "variables.v0"] {
                let expression = context.replace('X', operand);
                let (result, _) = run_with_variables(&[exceeding.to_owned()], &expression, &object);
                assert_eq!(result, Err(limit), "{expression}");
            }
        }
    }
    // `format` rewords the errors of its arguments.
    let formatted = "'%s'.format([lists.range(70).map(n, object.text)]) == '' || true";
    assert_eq!(run(formatted, &object).0, Err(OwnLimit::Memory));
}

#[test]
fn call_that_also_exceeds_the_cost_limit_fails_as_in_kubernetes() {
    let object = json!({"text": "a".repeat(1000), "large": "a".repeat(70_000)});
    for expression in ["lists.range(9000000)", "object.text.matches(object.large)"] {
        assert_eq!(run(expression, &object).0, Ok(Err(RunError::CostLimit)), "{expression}");
    }
}

#[test]
fn unused_variable_at_the_end_of_a_long_chain_has_no_cost() {
    let mut variables = vec!["lists.range(10000) == []".to_owned(), "true || variables.v0".to_owned()];
    variables.extend((1..30).map(|index| format!("variables.v{index}")));
    let (result, budget) = run_with_variables(&variables, "variables.v30", &Json::Null);
    assert_eq!(result, Ok(Ok(json!(true))));
    assert!(RUNTIME_BUDGET - budget.cost < 100, "{}", budget.cost);
}

#[test]
fn size_of_a_pattern_is_checked_only_where_it_runs() {
    let expression = format!("''.matches(r'(?i){}')", r"\pL".repeat(1000));
    assert!(compile(&expression, &Scope::device(), Output::Any).is_ok());
    let problem = compile(&expression, &Scope::condition(false), Output::Any).expect_err("too large");
    assert!(problem.is_own_limit() && problem.to_string().contains("expression too large"), "{problem}");
}

#[test]
fn result_cannot_repeat_a_large_value_without_limit() {
    let text = "a".repeat(100_000);
    let object = json!({"list": vec![0; 1000], "text": text, "texts": [text], "map": {&text: 1}});
    for copy in ["object.text", "object.texts", "object.map", "{object.text: 1}"] {
        let (result, _) = run(&format!("object.list.map(x, {copy})"), &object);
        assert_eq!(result.map(Result::err), Ok(Some(RunError::CostLimit)), "{copy}");
    }
}

#[test]
fn not_a_number_is_sorted_last() {
    let number = |i: usize| if i % 9 == 1 { "NaN".to_owned() } else { (i * 37 % 101).to_string() };
    let object: Json = (0..99).map(number).collect();
    let sorted = "object.map(x, double(x)).sort().slice(0, 88).isSorted()";
    assert_eq!(run(sorted, &object).0, Ok(Ok(json!(true))));
}
