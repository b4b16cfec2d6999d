//! Validation against the OpenAPI constraints of a schema, with the error messages of kube-openapi and
//! apiextensions-apiserver.
//!
//! The `check_` methods that return a number return a *match count*, after kube-openapi's `MatchCount`. Its only use is
//! to choose the failed alternative of an `anyOf` or `oneOf` whose errors are reported. Parameters called `name` are
//! the path of a value relative to the value at which validation started.

use std::collections::HashSet;

use serde_json::{Map, Number, Value};

use super::shape::{AdditionalProperties, Check, Shape, Type};
use super::unique::{ItemsByKey, is_unchanged};
use kontiki_values::codec::go;
use kontiki_values::field::{ErrorKind, Errors, Lazy, Path, Raw, Shown, counted, go_quote};
use kontiki_values::go_regex::{self, WorkingSet};
use kontiki_values::openapi::formats::Format;
use kontiki_values::release::Release;

/// The path of errors that name no field.
pub const NIL_PATH: Path<'static> = Path::new("<nil>");

/// Validates a value. `base_path` is its path, which is empty for a whole object. With `old`, errors about unchanged
/// values are ignored (ratcheting).
pub fn validate(shape: &Shape, value: &Value, old: Option<&Value>, base_path: &str) -> Errors {
    validate_in(Release::DEFAULT, shape, value, old, base_path)
}

/// Like [`validate`], with the formats that a Kubernetes version supports.
pub(super) fn validate_in(
    release: Release,
    shape: &Shape,
    value: &Value,
    old: Option<&Value>,
    base_path: &str,
) -> Errors {
    let patterns = &mut WorkingSet::default();
    let mut validator = Validator { release, base_path, patterns, errors: Errors::default(), skipped_pattern: false };
    validator.check_ratcheted(shape, value, old, &Path::new(""));
    let mut seen = HashSet::new();
    validator.errors.retain(|error| seen.insert(error.to_string()));
    validator.errors
}

/// Walks a value and collects its errors.
struct Validator<'r> {
    release: Release,
    /// The path of the value at which validation started, such as `status`.
    base_path: &'r str,
    patterns: &'r mut WorkingSet,
    errors: Errors,
    /// Whether a pattern was too large to evaluate. Only imported CRDs have such patterns.
    skipped_pattern: bool,
}

/// The result of validating one of several alternatives.
struct Attempt {
    errors: Errors,
    /// The number of checks that passed. If all alternatives fail, the errors of the one with the most matches are
    /// reported.
    matches: u32,
    /// The attempt has failed, but might have passed if all patterns had been evaluated.
    is_inconclusive: bool,
}

impl Attempt {
    fn is_closer_than(&self, other: Option<&Attempt>) -> bool {
        other.is_none_or(|other| self.matches > other.matches)
    }
}

fn quoted(name: &Path<'_>) -> String {
    go_quote(&name.to_string())
}

/// The type and format of a value.
fn type_of(value: &Value) -> (&'static str, &'static str) {
    match value {
        Value::Null => ("null", ""),
        Value::Bool(_) => ("boolean", ""),
        // Go has no larger integers, but YAML and stored texts can yield some.
        Value::Number(number) if !number.is_i64() => ("number", "float64"),
        Value::Number(_) => ("integer", "int64"),
        Value::String(_) => ("string", ""),
        Value::Array(_) => ("array", ""),
        Value::Object(_) => ("object", ""),
    }
}

impl Validator<'_> {
    fn fail(&mut self, kind: ErrorKind, name: &Path<'_>, value: impl Shown, detail: impl Into<String>) {
        let name = name.to_string();
        let path = match (self.base_path, &*name) {
            ("", "") => return self.errors.push(kind, &NIL_PATH, value, detail),
            ("", name) => name.to_owned(),
            (base_path, "") => base_path.to_owned(),
            (base_path, name) => format!("{base_path}.{name}"),
        };
        self.errors.push(kind, &Path::new(&path), value, detail);
    }

    /// Reports an error that names the field only in its message.
    fn fail_at_base(&mut self, detail: String) {
        let path = if self.base_path.is_empty() { NIL_PATH } else { Path::new(self.base_path) };
        self.errors.invalid(&path, "", detail);
    }

    fn fail_constraint(&mut self, name: &Path<'_>, value: impl Shown, what: &str) {
        self.fail(ErrorKind::Invalid, name, value, format!("{name} in body should {what}"));
    }

    fn wrong_type(&mut self, name: &Path<'_>, expected: &str, found: &str) {
        let detail = format!("{name} in body must be of type {expected}: {}", go_quote(found));
        self.fail(ErrorKind::TypeInvalid, name, found, detail);
    }

    /// Validates a value, and ignores its errors if it is unchanged.
    fn check_ratcheted(&mut self, shape: &Shape, value: &Value, old: Option<&Value>, name: &Path<'_>) -> u32 {
        let Some(old) = old else { return self.check_value(shape, value, None, name) };
        let earlier_errors = std::mem::take(&mut self.errors);
        let matches = self.check_value(shape, value, Some(old), name);
        let found = std::mem::replace(&mut self.errors, earlier_errors);
        if !found.is_empty() && !is_unchanged(shape, value, old) {
            self.errors.append(found);
        }
        matches
    }

    /// Validates a value and returns its match count. The constants stand for the validators that kube-openapi runs on
    /// such a value, and only matter in comparison between alternatives.
    fn check_value(&mut self, shape: &Shape, value: &Value, old: Option<&Value>, name: &Path<'_>) -> u32 {
        if value.is_null() {
            let fits = shape.nullable || shape.ty == Type::Any;
            if !fits {
                self.wrong_type(name, shape.ty.name(), "null");
            }
            self.check_enum(&shape.checks, value, name);
            return u32::from(fits);
        }

        let mut matches = 3;
        if let Some(Check::NoSuchType(expected)) = shape.checks.first() {
            let (found, _format) = type_of(value);
            self.wrong_type(name, expected, found);
        }
        let format = if shape.checks.is_empty() { None } else { shape.format() };
        // Older releases ignore the formats of numbers.
        let format = format.filter(|(format, _)| self.release >= Release::V1_36 || matches!(format, Format::Text(_)));
        if shape.ty != Type::Any || format.is_some() {
            matches += 1 + u32::from(self.check_type(shape.ty, format, value, name));
        }

        matches += self.check_alternatives(&shape.checks, value, name);
        match value {
            Value::String(text) => {
                self.check_text(&shape.checks, text, name);
                matches += 1 + u32::from(format.is_some());
            }
            Value::Number(number) => {
                self.check_number(shape, format.map(|(format, _)| format), number, name);
                matches += 2;
            }
            Value::Array(list) => matches += 2 + self.check_list(shape, list, old, name),
            _ => {}
        }
        self.check_enum(&shape.checks, value, name);
        if let Value::Object(map) = value {
            matches += 1 + self.check_object(shape, map, old, name);
        }
        matches
    }

    /// Reports a value of the wrong type. Returns whether the type is acceptable.
    fn check_type(&mut self, ty: Type, format: Option<(Format, &str)>, value: &Value, name: &Path<'_>) -> bool {
        let (found, found_format) = type_of(value);
        let is_whole = value.as_f64().is_some_and(is_whole);
        let fits = match ty {
            Type::Integer => found == "integer" || is_whole,
            Type::Number => value.is_number(),
            Type::IntegerOrString => matches!(found, "integer" | "string") || is_whole,
            Type::Any => false,
            other => other.name() == found,
        };
        let has_length = value.is_string() || value.is_array();
        match format {
            Some((_, expected)) if !has_length && !fits && expected != found_format => {
                self.wrong_type(name, expected, found_format);
                false
            }
            // Strings and arrays skip the type check if the schema has a format, which is validated separately.
            Some(_) if has_length && !matches!(ty, Type::Number | Type::Integer | Type::IntegerOrString) => true,
            _ if fits => true,
            _ => {
                self.wrong_type(name, ty.name(), found);
                false
            }
        }
    }

    /// Validates a value against one alternative, without reporting the errors.
    fn attempt(&mut self, shape: &Shape, value: &Value, name: &Path<'_>) -> Attempt {
        let mut validator = Validator {
            release: self.release,
            base_path: self.base_path,
            patterns: self.patterns,
            errors: Errors::default(),
            skipped_pattern: false,
        };
        let matches = validator.check_value(shape, value, None, name);
        let Validator { errors, skipped_pattern, .. } = validator;
        let is_inconclusive = skipped_pattern && !errors.is_empty();
        self.skipped_pattern |= is_inconclusive;
        Attempt { errors, matches, is_inconclusive }
    }

    /// Like [`Self::attempt`], where a failure can make the value valid. Rejects the value if the attempt is inconclusive.
    fn conclusive_attempt(&mut self, shape: &Shape, value: &Value, name: &Path<'_>) -> Attempt {
        let attempt = self.attempt(shape, value, name);
        if attempt.is_inconclusive {
            self.fail_at_base(format!("{} can't be validated: a pattern exceeds Kontiki's limits", quoted(name)));
        }
        attempt
    }

    /// Validates `anyOf`, `oneOf`, `allOf` and `not`.
    fn check_alternatives(&mut self, checks: &[Check], value: &Value, name: &Path<'_>) -> u32 {
        let mut matches = 1;
        for check in checks {
            match check {
                Check::AnyOf(shapes) => matches += self.check_any_of(shapes, value, name),
                Check::OneOf(shapes) => matches += self.check_one_of(shapes, value, name),
                Check::AllOf(shapes) => matches += self.check_all_of(shapes, value, name),
                Check::Not(shape) if self.conclusive_attempt(shape, value, name).errors.is_empty() => {
                    self.fail_at_base(format!("{} must not validate the schema (not)", quoted(name)));
                }
                _ => {}
            }
        }
        matches
    }

    fn check_any_of(&mut self, shapes: &[Shape], value: &Value, name: &Path<'_>) -> u32 {
        let mut closest: Option<Attempt> = None;
        for shape in shapes {
            let attempt = self.attempt(shape, value, name);
            if attempt.errors.is_empty() {
                closest = Some(attempt);
                break;
            }
            if attempt.is_closer_than(closest.as_ref()) {
                closest = Some(attempt);
            }
        }

        let Some(closest) = closest else { return 0 };
        if !closest.errors.is_empty() {
            self.fail_at_base(format!("{} must validate at least one schema (anyOf)", quoted(name)));
        }
        self.errors.append(closest.errors);
        closest.matches
    }

    fn check_one_of(&mut self, shapes: &[Shape], value: &Value, name: &Path<'_>) -> u32 {
        let mut valid_count = 0;
        // The first valid alternative, or else the failed one with the most matches.
        let mut closest: Option<Attempt> = None;
        for shape in shapes {
            let attempt = self.conclusive_attempt(shape, value, name);
            let is_valid = attempt.errors.is_empty();
            if valid_count == 0 && (is_valid || attempt.is_closer_than(closest.as_ref())) {
                closest = Some(attempt);
            }
            valid_count += usize::from(is_valid);
        }

        if valid_count != 1 {
            let found = match valid_count {
                0 => "Found none valid".to_owned(),
                count => format!("Found {count} valid alternatives"),
            };
            self.fail_at_base(format!("{} must validate one and only one schema (oneOf). {found}", quoted(name)));
        }
        let Some(closest) = closest.filter(|_| valid_count <= 1) else { return 0 };
        self.errors.append(closest.errors);
        closest.matches
    }

    fn check_all_of(&mut self, shapes: &[Shape], value: &Value, name: &Path<'_>) -> u32 {
        let mut matches = 0;
        let mut valid_count = 0;
        for shape in shapes {
            let attempt = self.attempt(shape, value, name);
            valid_count += usize::from(attempt.errors.is_empty());
            self.errors.append(attempt.errors);
            matches += attempt.matches;
        }

        if valid_count < shapes.len() {
            let suffix = if valid_count == 0 { ". None validated" } else { "" };
            self.fail_at_base(format!("{} must validate all the schemas (allOf){suffix}", quoted(name)));
        }
        matches
    }

    /// Validates a string. Reports the first failure of its length or pattern, and a wrong format.
    fn check_text(&mut self, checks: &[Check], text: &str, name: &Path<'_>) {
        let length = || i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
        for check in checks {
            match check {
                Check::MaxLength(max) if length() > *max => {
                    self.fail(ErrorKind::TooLong, name, "", format!("may not be more than {}", counted(*max, "byte")));
                    break;
                }
                Check::MinLength(min) if length() < *min => {
                    self.fail_constraint(name, text, &format!("be at least {min} chars long"));
                    break;
                }
                Check::Pattern(pattern) => match self.patterns.get(pattern, &mut 0).map(|regex| regex.is_match(text)) {
                    Ok(true) => {}
                    Ok(false) => {
                        self.fail_constraint(name, text, &format!("match '{pattern}'"));
                        break;
                    }
                    Err(why) => {
                        self.skipped_pattern |= go_regex::reports_limit(&why);
                        self.fail_constraint(name, text, &format!("match '{pattern}, but pattern is invalid: {why}'"));
                        break;
                    }
                },
                _ => {}
            }
        }
        let format = checks.iter().find_map(|check| match check {
            Check::Format(format, expected) if !format.fits(text) => Some(expected),
            _ => None,
        });
        if let Some(expected) = format {
            self.wrong_type(name, expected, text);
        }
    }

    /// Reports a number outside the range of the schema's type and format, and returns whether it is inside. `what` is
    /// the number's name in the message.
    fn check_range(&mut self, ty: Type, format: Option<Format>, number: &Number, what: &str, name: &Path<'_>) -> bool {
        let float = number.as_f64().unwrap_or_default();
        let is_int64 = number.is_i64() || (float.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&float));
        let (fits, format) = match (ty, format) {
            (Type::Integer, Some(Format::Int32)) => {
                (is_int64 && (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&float), "with format int32")
            }
            (Type::Integer, Some(_)) => (is_int64, "with format int64"),
            (Type::Integer, None) => (is_int64, "(default format)"),
            (Type::Number, Some(Format::Float)) => ((float as f32).is_finite(), "with format float"),
            _ => (true, ""),
        };
        if !fits {
            self.fail_at_base(format!("{what} value must be of type {} {format} in {name}", ty.name()));
        }
        fits
    }

    /// Validates the range, `multipleOf`, `minimum` and `maximum` of a number.
    fn check_number(&mut self, shape: &Shape, format: Option<Format>, number: &Number, name: &Path<'_>) {
        self.check_range(shape.ty, format, number, "Checked", name);
        for check in &shape.checks {
            let (bound, what) = match check {
                Check::MultipleOf(factor) => (*factor, "MultipleOf"),
                Check::Maximum { bound, .. } => (*bound, "Maximum boundary"),
                Check::Minimum { bound, .. } => (*bound, "Minimum boundary"),
                _ => continue,
            };
            // A bound that is itself out of range is compared as a plain number.
            let in_range = match Number::from_f64(bound) {
                Some(bound) => self.check_range(shape.ty, format, &bound, what, name),
                None => true,
            };
            let whole = number.as_i64().filter(|_| in_range);
            let float = number.as_f64().unwrap_or_default();
            // The bound as error messages show it.
            let limit = match whole {
                Some(_) => (bound as i64).to_string(),
                None => format_float(bound),
            };
            // Like upstream, truncate the bound if the value is an integer.
            let order = match whole {
                Some(whole) => Some(whole.cmp(&(bound as i64))),
                None => float.partial_cmp(&bound),
            };
            let reported_value = Raw(go::go(&Value::Number(number.clone())));

            match check {
                Check::MultipleOf(_) => {
                    let truncates_to_zero = whole.is_some() && bound < 1.0;
                    if bound <= 0.0 || truncates_to_zero {
                        let detail = format!("factor MultipleOf declared for {name} must be positive: {limit}");
                        self.fail(ErrorKind::Invalid, name, Raw(limit), detail);
                        continue;
                    }
                    let is_multiple = match whole {
                        Some(whole) => whole % (bound as i64) == 0,
                        None if bound < 1.0 => is_whole(1.0 / bound * float),
                        None => is_whole(float / bound),
                    };
                    if !is_multiple {
                        self.fail_constraint(name, reported_value, &format!("be a multiple of {limit}"));
                    }
                }
                Check::Maximum { exclusive, .. } => {
                    let over = order.is_some_and(|order| order.is_gt() || *exclusive && order.is_eq());
                    if over {
                        let or = if *exclusive { "" } else { "or equal to " };
                        self.fail_constraint(name, reported_value, &format!("be less than {or}{limit}"));
                    }
                }
                Check::Minimum { exclusive, .. } => {
                    let under = order.is_some_and(|order| order.is_lt() || *exclusive && order.is_eq());
                    if under {
                        let or = if *exclusive { "" } else { "or equal to " };
                        self.fail_constraint(name, reported_value, &format!("be greater than {or}{limit}"));
                    }
                }
                _ => {}
            }
        }
    }

    fn check_list(&mut self, shape: &Shape, list: &[Value], old: Option<&Value>, name: &Path<'_>) -> u32 {
        let mut matches = 0;
        if let Some(items) = &shape.items {
            let old_items = old.and_then(|old| ItemsByKey::new(shape, old));
            for (i, item) in list.iter().enumerate() {
                let old = old_items.as_ref().and_then(|old_items| old_items.get(item));
                matches += self.check_ratcheted(items, item, old, &name.index(i));
            }
        }

        let size = i64::try_from(list.len()).unwrap_or(i64::MAX);
        for check in &shape.checks {
            match check {
                Check::MinItems(min) if size < *min => {
                    self.fail_constraint(name, size, &format!("have at least {min} items"));
                }
                Check::MaxItems(max) if size > *max => {
                    self.fail(
                        ErrorKind::TooMany,
                        name,
                        "",
                        format!("{size}: must have at most {}", counted(*max, "item")),
                    );
                }
                _ => {}
            }
        }
        matches
    }

    fn check_enum(&mut self, checks: &[Check], value: &Value, name: &Path<'_>) {
        for check in checks {
            if let Check::Enum(choices) = check
                && !choices.contains(value)
            {
                self.fail(ErrorKind::NotSupported, name, value, Lazy(|| choices.supported().to_owned()));
            }
        }
    }

    fn check_object(&mut self, shape: &Shape, map: &Map<String, Value>, old: Option<&Value>, name: &Path<'_>) -> u32 {
        let mut matches = 0;
        let size = i64::try_from(map.len()).unwrap_or(i64::MAX);
        for check in &shape.checks {
            match check {
                Check::MinProperties(min) if size < *min => {
                    self.fail_constraint(name, size, &format!("have at least {min} properties"));
                }
                Check::MaxProperties(max) if size > *max => {
                    self.fail(
                        ErrorKind::TooMany,
                        name,
                        "",
                        format!("{size}: must have at most {}", counted(*max, "item")),
                    );
                }
                _ => {}
            }
        }

        for (key, value) in map {
            let Some(field) = shape.field(key) else {
                if let AdditionalProperties::Allowed(false) = shape.additional_properties {
                    let detail = format!("{name}.{key} in body is a forbidden property");
                    self.fail(ErrorKind::Invalid, name, key, detail);
                }
                continue;
            };
            // Changes of these fields aren't visible, because both objects were converted to the same version.
            let is_type_field =
                matches!(&**key, "apiVersion" | "kind") && self.base_path.is_empty() && name.is_empty_root();
            let old = old.filter(|_| !is_type_field).and_then(|old| old.get(key));
            matches += self.check_ratcheted(field, value, old, &name.child(key));
        }

        for check in &shape.checks {
            if let Check::Required(names) = check {
                for missing in names.iter().filter(|name| !map.contains_key(&***name)) {
                    self.fail(ErrorKind::Required, &name.child(missing), "", String::new());
                }
            }
        }
        matches
    }
}

/// Formats a float as Go does.
fn format_float(number: f64) -> String {
    go::go(&Value::from(number))
}

/// Whether a float is a whole number, within rounding errors.
fn is_whole(number: f64) -> bool {
    const MAX_SAFE_INTEGER: f64 = ((1_u64 << 53) - 1) as f64;
    const PRECISION: f64 = 1e-9;
    if !number.is_finite() || number.abs() > MAX_SAFE_INTEGER {
        return false;
    }
    let whole = number.trunc();
    number == whole || (whole != 0.0 && (number - whole).abs() / (number.abs() + whole.abs()) < PRECISION)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(schema: Value, value: Value, old: Option<Value>) -> Vec<String> {
        let shape = Shape::compile(&json!({"type": "object", "properties": {"x": schema}}));
        let old = old.map(|old| json!({"x": old}));
        let errors = validate(&shape, &json!({"x": value}), old.as_ref(), "");
        errors.kept().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn long_enums_are_formatted_once() {
        let choices: Vec<String> = (0..5000).map(|i| format!("a{i}")).collect();
        let items = json!({"type": "array", "items": {"type": "string", "enum": choices}});
        let shape = Shape::compile(&json!({"type": "object", "properties": {"x": items}}));
        let begun = kontiki_test_support::growth::cpu_time();
        let errors = validate(&shape, &json!({"x": vec!["b"; 50_000]}), None, "");
        assert_eq!(errors.count(), 50_000);
        // Formatting the list for each item takes minutes.
        assert!((kontiki_test_support::growth::cpu_time() - begun).as_secs() < 20);
    }

    #[test]
    fn constraints_have_upstream_error_messages() {
        let wrong_type = |wanted: &str, found: &str| {
            format!("x: Invalid value: \"{found}\": x in body must be of type {wanted}: \"{found}\"")
        };
        let nowhere = |what: &str| format!("<nil>: Invalid value: \"\": {what}");
        let invalid = |value: &str, what: &str| format!("x: Invalid value: {value}: x in body should {what}");
        let cases: Vec<(Value, Value, Vec<String>)> = vec![
            (json!({"type": "string"}), json!(5), vec![wrong_type("string", "integer")]),
            (json!({"type": "string"}), json!(null), vec![wrong_type("string", "null")]),
            (json!({"type": "string", "nullable": true}), json!(null), vec![]),
            (json!({"x-kubernetes-int-or-string": true}), json!(5.5), vec![wrong_type("integer,string", "number")]),
            (
                json!({"x-kubernetes-int-or-string": true}),
                json!(u64::MAX),
                vec![wrong_type("integer,string", "number")],
            ),
            (
                json!({"type": "string", "format": "date-time"}),
                json!(5),
                vec!["x: Invalid value: \"int64\": x in body must be of type date-time: \"int64\"".into()],
            ),
            (json!({"type": "string", "format": "ipv4"}), json!("a"), vec![wrong_type("ipv4", "a")]),
            (
                json!({"type": "string", "maxLength": 1, "pattern": "b"}),
                json!("aa"),
                vec!["x: Too long: may not be more than 1 byte".into()],
            ),
            (json!({"type": "string", "pattern": "^b"}), json!("ab"), vec![invalid("\"ab\"", "match '^b'")]),
            (json!({"type": "string", "pattern": "^.{1,1000}$"}), json!("ab"), vec![]),
            (
                json!({"type": "integer", "maximum": 10, "multipleOf": 2}),
                json!(11),
                vec![invalid("11", "be a multiple of 2"), invalid("11", "be less than or equal to 10")],
            ),
            (
                json!({"type": "integer", "multipleOf": 2}),
                json!(4.5),
                vec![
                    wrong_type("integer", "number"),
                    nowhere("Checked value must be of type integer (default format) in x"),
                    invalid("4.5", "be a multiple of 2"),
                ],
            ),
            (
                json!({"type": "integer", "format": "int32"}),
                json!(99_999_999_999_i64),
                vec![nowhere("Checked value must be of type integer with format int32 in x")],
            ),
            (json!({"type": "number", "multipleOf": 0.1}), json!(0.3), vec![]),
            (
                json!({"type": "number", "minimum": 0, "exclusiveMinimum": true}),
                json!(0),
                vec![invalid("0", "be greater than 0")],
            ),
            (
                json!({"type": "array", "items": {}, "minItems": 1}),
                json!([]),
                vec![invalid("0", "have at least 1 items")],
            ),
            (
                json!({"type": "object", "additionalProperties": {}, "maxProperties": 1}),
                json!({"a": 1, "b": 2}),
                vec!["x: Too many: 2: must have at most 1 item".into()],
            ),
            (json!({"type": "object", "required": ["a"]}), json!({}), vec!["x.a: Required value".into()]),
            (
                json!({"enum": ["a", 1]}),
                json!("b"),
                vec!["x: Unsupported value: \"b\": supported values: \"a\", \"1\"".into()],
            ),
            (
                json!({"oneOf": [{"required": ["p"]}, {"required": ["q"]}]}),
                json!({}),
                vec![
                    nowhere("\"x\" must validate one and only one schema (oneOf). Found none valid"),
                    "x.p: Required value".into(),
                ],
            ),
            (
                json!({"oneOf": [{"required": ["p"]}, {"required": ["q"]}]}),
                json!({"p": 1, "q": 1}),
                vec![nowhere("\"x\" must validate one and only one schema (oneOf). Found 2 valid alternatives")],
            ),
            (json!({"anyOf": [{"minimum": 5}, {"minimum": 9}]}), json!(6), vec![]),
            (
                json!({"allOf": [{"minimum": 5}]}),
                json!(4),
                vec![
                    invalid("4", "be greater than or equal to 5"),
                    nowhere("\"x\" must validate all the schemas (allOf). None validated"),
                ],
            ),
            (json!({"not": {"enum": ["no"]}}), json!("no"), vec![nowhere("\"x\" must not validate the schema (not)")]),
        ];
        for (schema, value, expected) in cases {
            assert_eq!(errors(schema.clone(), value.clone(), None), expected, "{schema} {value}");
        }
    }

    #[test]
    fn unchanged_values_may_stay_invalid() {
        let short = json!({"type": "string", "maxLength": 1});
        assert_eq!(errors(short.clone(), json!("long"), Some(json!("long"))).len(), 0);
        assert_eq!(errors(short.clone(), json!("long"), Some(json!("lung"))).len(), 1);
        let list = json!({"type": "array", "items": short});
        // Elements of an atomic list can't be matched with old elements, so ratcheting doesn't apply to them.
        assert_eq!(errors(list.clone(), json!(["long", "a"]), Some(json!(["long"]))).len(), 1);
        assert_eq!(errors(list, json!(["long"]), Some(json!(["long"]))).len(), 0);
        let keyed = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"type": "object", "properties": {"k": {}, "s": short}}});
        let old = json!([{"k": 1, "s": "long"}]);
        assert_eq!(errors(keyed, json!([{"k": 0}, {"k": 1, "s": "long"}]), Some(old)).len(), 0);
    }

    #[test]
    fn status_is_validated_separately() {
        let shape =
            Shape::compile(&json!({"type": "object", "properties": {"x": {"type": "string"}}, "required": ["y"]}));
        let errors = validate(&shape, &json!({"x": 5}), None, "status");
        let text = "[status.x: Invalid value: \"integer\": x in body must be of type string: \"integer\", \
                    status.y: Required value]";
        assert_eq!(errors.to_string(), text);
    }

    #[test]
    fn oversized_pattern_never_makes_a_value_valid() {
        let oversized = json!({"pattern": format!("b|{}", "a".repeat(70_000))});
        let matching = json!({"pattern": "b"});
        for schema in [
            json!({"not": oversized}),
            json!({"not": {"anyOf": [oversized]}}),
            json!({"not": {"not": {"not": oversized}}}),
            json!({"oneOf": [oversized, matching]}),
        ] {
            let found = errors(schema.clone(), json!("b"), None);
            assert!(found.iter().any(|error| error.ends_with("a pattern exceeds Kontiki's limits")));
            assert!(errors(schema, json!("b"), Some(json!("b"))).is_empty(), "unchanged values are ratcheted");
        }
        assert!(errors(json!({"anyOf": [oversized, matching]}), json!("b"), None).is_empty());
    }
}
