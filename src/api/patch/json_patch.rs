//! JSON patch (RFC 6902) with the behavior of evanphx/json-patch v4: `replace` and `copy` treat a missing member as
//! null, negative indexes count from the end, and any text before the first slash of a path is ignored.

use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::print::TRACE;
use super::unprocessable;
use kontiki_values::codec::bounds::{Extent, MAX_COPIED_BYTES, MAX_DEPTH, TooDeep};
use kontiki_values::codec::{Validation, decode, json};
use kontiki_values::error::ApiError;
use kontiki_values::field::go_quote;
use kontiki_values::schema::{Field, Name, Schema, Struct, Type, TypeDef, TypeId};

/// The limit for PATCH requests. As in kube-apiserver, it doesn't apply to webhooks and policies.
const MAX_OPERATIONS: usize = 10_000;

/// The maximum number of list elements, plus bytes of values moved to a deeper level, that one patch may move.
/// Inserting or removing an element moves all elements after it. Without a limit, the cost is the length of the patch
/// times the length of the list.
const MAX_MOVED: usize = 64 << 20;

/// Decodes a patch. Returns its operations and its unknown and duplicate fields.
pub fn read(body: &[u8], validation: Validation) -> Result<(Vec<Value>, Vec<String>), ApiError> {
    let mut findings = Vec::new();
    if validation != Validation::Ignore {
        let (schema, operation_list) = &*SCHEMA;
        let decoded = decode(schema.node(*operation_list), body);
        let decoded = decoded.map_err(|why| ApiError::bad_request(format!("error decoding patch: {why}")))?;
        findings = decoded.findings.into_iter().map(|finding| format!("json patch {finding}")).collect();
    }

    let unmarshal_error = |what: &str, ty: &str| {
        ApiError::bad_request(format!("json: cannot unmarshal {what} into Go value of type {ty}"))
    };
    let operations = match json::decode_raw(body) {
        Ok(Value::Array(operations)) => operations,
        Ok(Value::Null) => Vec::new(),
        Ok(other) => return Err(unmarshal_error(json::kind_of(&other), "jsonpatch.Patch")),
        Err(syntax) => return Err(ApiError::bad_request(syntax.0)),
    };
    if let Some(other) = operations.iter().find(|operation| !operation.is_object() && !operation.is_null()) {
        return Err(unmarshal_error(json::kind_of(other), "jsonpatch.Operation"));
    }
    let count = operations.len();
    if count > MAX_OPERATIONS {
        return Err(too_many_operations(count));
    }
    Ok((operations, findings))
}

fn too_many_operations(count: usize) -> ApiError {
    ApiError::too_large(format!(
        "Request entity too large: The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {count}"
    ))
}

/// The schema of the operations in upstream's handler, for its decoding errors and warnings.
static SCHEMA: LazyLock<(Schema, TypeId)> = LazyLock::new(|| {
    let mut schema = Schema::default();
    let mut plain = |of, go: &'static str| schema.add_type(TypeDef::new(of, go));
    let text = plain(Type::String, "string");
    let any = plain(Type::Json, "interface {}");
    let operation = schema.add_struct(Struct::new("jsonPatchOp"));
    for (name, ty) in [("op", text), ("path", text), ("from", text), ("value", any)] {
        schema.add_field(operation, Field::new(Name::Borrowed(name), ty));
    }
    let operation = schema.add_type(TypeDef::new(Type::Struct(operation), "handlers.jsonPatchOp"));
    let list = schema.add_type(TypeDef::new(Type::List(operation), "[]handlers.jsonPatchOp"));
    schema.finish();
    (schema, list)
});

/// Errors of applying a patch to an object, with the messages of evanphx/json-patch. They are reported for webhooks and
/// policies, but not in responses to PATCH requests.
#[derive(Debug, Clone)]
pub enum Misfit {
    /// A `test` operation failed.
    Test(String),
    /// An operation is malformed or doesn't apply to the object.
    Operation(String),
    /// The patch exceeds a limit.
    Limit(ApiError),
}

impl Misfit {
    pub fn is_test(&self) -> bool {
        matches!(self, Misfit::Test(_))
    }
}

impl fmt::Display for Misfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Misfit::Test(text) | Misfit::Operation(text) => f.write_str(text),
            Misfit::Limit(error) => f.write_str(&error.message),
        }
    }
}

impl From<Misfit> for ApiError {
    fn from(misfit: Misfit) -> ApiError {
        match misfit {
            Misfit::Limit(error) => error,
            Misfit::Test(_) | Misfit::Operation(_) => unprocessable(),
        }
    }
}

impl From<TooDeep> for Misfit {
    fn from(error: TooDeep) -> Misfit {
        Misfit::Limit(error.into())
    }
}

/// Applies the operations to an object in order.
pub fn run_operations(operations: &[Value], object: &mut Value) -> Result<(), Misfit> {
    run(operations, object, false)
}

/// Applies the operations in order. With `trace`, adds [`TRACE`] to every map on the path to a change.
pub fn run(operations: &[Value], object: &mut Value, trace: bool) -> Result<(), Misfit> {
    if trace && let Value::Object(map) = object {
        map.insert(TRACE.into(), Value::Null);
    }
    let mut patcher = Patcher { object, trace, copied: 0, moved: 0 };
    operations.iter().try_for_each(|operation| patcher.apply(Operation(operation)))
}

/// The state of a running patch. The object never exceeds [`MAX_DEPTH`], not even between operations.
struct Patcher<'o> {
    object: &'o mut Value,
    trace: bool,
    /// The total size of all copied values, in bytes.
    copied: usize,
    /// See [`MAX_MOVED`].
    moved: usize,
}

/// The location that a path refers to.
struct Location<'o, 'p> {
    /// The list or map that contains the last path segment.
    container: &'o mut Value,
    /// The last path segment, unescaped.
    segment: Cow<'p, str>,
    /// The depth of the value in the object.
    depth: usize,
}

const MISSING: &str = "missing value";

fn operation_error(text: impl Into<String>) -> Misfit {
    Misfit::Operation(text.into())
}

/// The reason why a value can't be added to or removed from a list or map.
enum EditError {
    Text(String),
    Limit(ApiError),
}

impl From<String> for EditError {
    fn from(text: String) -> EditError {
        EditError::Text(text)
    }
}

impl EditError {
    fn with_context(self, what: impl fmt::Display) -> Misfit {
        match self {
            EditError::Text(text) => operation_error(format!("{what}: {text}")),
            EditError::Limit(error) => Misfit::Limit(error),
        }
    }
}

/// One operation of a patch, such as `{"op": "add", "path": "/a", "value": 1}`.
#[derive(Clone, Copy)]
struct Operation<'p>(&'p Value);

impl<'p> Operation<'p> {
    fn name(self) -> &'p str {
        self.0["op"].as_str().unwrap_or("unknown")
    }

    /// Returns the `value` field, or null if there is none.
    fn value(self) -> &'p Value {
        &self.0["value"]
    }

    /// Returns the JSON pointer in `field`, which is `path` or `from`.
    fn pointer(self, field: &str) -> Result<&'p str, Misfit> {
        let error = || operation_error(format!("{} operation failed to decode {field}: {MISSING}", self.name()));
        self.0[field].as_str().ok_or_else(error)
    }

    /// Returns the error for a path that the object lacks. `role` is what the message calls the path.
    fn missing(self, role: &str, path: &str) -> Misfit {
        operation_error(format!("{} operation does not apply: doc is missing {role}: {path}: {MISSING}", self.name()))
    }
}

impl Patcher<'_> {
    fn apply(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        match operation.name() {
            "add" => self.apply_add(operation),
            "remove" => self.apply_remove(operation),
            "replace" => self.apply_replace(operation),
            "move" => self.apply_move(operation),
            "test" => self.apply_test(operation),
            "copy" => self.apply_copy(operation),
            name => Err(operation_error(format!("Unexpected kind: {name}"))),
        }
    }

    fn apply_add(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        let path = operation.pointer("path")?;
        let value = operation.value().clone();
        let depth = Extent::of(&value).depth;
        let added = self.add(path, value, depth).ok_or_else(|| operation.missing("path", &format!("\"{path}\"")))?;
        added.map_err(|why| why.with_context(format_args!("error in add for path: '{path}'")))
    }

    fn apply_remove(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        let path = operation.pointer("path")?;
        let removed = self.remove(path).ok_or_else(|| operation.missing("path", &format!("\"{path}\"")))?;
        removed.map(drop).map_err(|why| why.with_context(format_args!("error in remove for path: '{path}'")))
    }

    fn apply_move(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        let from = operation.pointer("from")?;
        let removed = self.remove(from).ok_or_else(|| operation.missing("from path", from))?;
        let key = || unescape(from.rsplit('/').next().unwrap_or_default());
        let (value, source_depth) =
            removed.map_err(|why| why.with_context(format_args!("error in move for path: '{}'", key())))?;

        let path = operation.pointer("path")?;
        // Only a value that is moved to a deeper level can exceed the maximum depth.
        let depth = if path_depth(path) > source_depth {
            let extent = Extent::of(&value);
            charge_moved(&mut self.moved, extent.bytes).map_err(Misfit::Limit)?;
            extent.depth
        } else {
            0
        };
        let added = self.add(path, value, depth).ok_or_else(|| operation.missing("destination path", path))?;
        added.map_err(|why| why.with_context(format_args!("error in move for path: '{path}'")))
    }

    fn apply_copy(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        let from = operation.pointer("from")?;
        let source = self.find(from).ok_or_else(|| operation.missing("from path", from))?;
        let value = get(source.container, &source.segment)
            .map_err(|why| operation_error(format!("error in copy for from: '{from}': {why}")))?
            .unwrap_or(&Value::Null);
        let extent = Extent::of(value);
        let value = value.clone();

        let path = operation.pointer("path")?;
        self.copied += extent.bytes;
        if self.copied > MAX_COPIED_BYTES {
            return Err(operation_error(format!(
                "Unable to complete the copy, the accumulated size increase of copy is {}, exceeding the limit \
                 {MAX_COPIED_BYTES}",
                self.copied
            )));
        }
        let added = self.add(path, value, extent.depth).ok_or_else(|| operation.missing("destination path", path))?;
        added.map_err(|why| why.with_context("error while adding value during copy"))
    }

    fn find<'p>(&mut self, path: &'p str) -> Option<Location<'_, 'p>> {
        find(self.object, path, self.trace)
    }

    /// Adds a value that contains `depth` levels. Returns None if the parent doesn't exist.
    fn add(&mut self, path: &str, value: Value, depth: usize) -> Option<Result<(), EditError>> {
        let location = find(self.object, path, self.trace)?;
        Some(if location.depth + depth > MAX_DEPTH {
            Err(EditError::Limit(TooDeep.into()))
        } else {
            insert_at(location, value, &mut self.moved)
        })
    }

    /// Removes a value. Returns the value and the depth of its location, or `None` if the parent doesn't exist.
    fn remove(&mut self, path: &str) -> Option<Result<(Value, usize), EditError>> {
        let location = find(self.object, path, self.trace)?;
        Some(remove_at(location, &mut self.moved))
    }

    fn apply_replace(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        let path = operation.pointer("path")?;
        let mut value = operation.value().clone();
        if path.is_empty() {
            if let Value::Object(map) = &mut value
                && self.trace
            {
                map.insert(TRACE.into(), Value::Null);
            }
            if !value.is_object() && !value.is_array() {
                // The `%!w(<nil>)` is part of upstream's message.
                return Err(operation_error("replace operation value must be object or array: %!w(<nil>)"));
            }
            *self.object = value;
            return Ok(());
        }

        let location = self.find(path).ok_or_else(|| operation.missing("path", path))?;
        if location.depth + Extent::of(&value).depth > MAX_DEPTH {
            return Err(TooDeep.into());
        }
        match location.container {
            Value::Object(map) => {
                map.insert(location.segment.into_owned(), value);
            }
            Value::Array(list) => {
                let index = index(&location.segment, list.len()).map_err(|_| operation.missing("key", path))?;
                list[index] = value;
            }
            _ => return Err(operation.missing("path", path)),
        }
        Ok(())
    }

    fn apply_test(&mut self, operation: Operation<'_>) -> Result<(), Misfit> {
        let path = operation.pointer("path")?;
        let expected = operation.value();
        let equal = if path.is_empty() {
            equal_ignoring_trace(self.object, expected)
        } else {
            let absent =
                || operation_error(format!("test operation does not apply: is missing path: {path}: {MISSING}"));
            let location = self.find(path).ok_or_else(absent)?;
            let found = get(location.container, &location.segment);
            let found = found.map_err(|why| operation_error(format!("error in test for path: '{path}': {why}")))?;
            equal_ignoring_trace(found.unwrap_or(&Value::Null), expected)
        };
        if equal { Ok(()) } else { Err(Misfit::Test(format!("testing value {path} failed: test failed"))) }
    }
}

/// Sets a map member or inserts a list element. Shifted list elements are added to `moved`.
fn insert_at(location: Location<'_, '_>, value: Value, moved: &mut usize) -> Result<(), EditError> {
    match location.container {
        Value::Object(map) => {
            map.insert(location.segment.into_owned(), value);
        }
        Value::Array(list) if location.segment == "-" => list.push(value),
        Value::Array(list) => {
            // The new element may be appended. A negative index counts from the end of the list that includes it.
            let index =
                index(&location.segment, list.len() + 1).map_err(|why| match location.segment.parse::<i64>() {
                    Err(_) => format!("value was not a proper array index: '{}': {why}", location.segment),
                    Ok(_) => why,
                })?;
            charge_moved(moved, list.len() - index).map_err(EditError::Limit)?;
            list.insert(index, value);
        }
        _ => return Err(MISSING.to_owned().into()),
    }
    Ok(())
}

/// Removes a map member or list element. Returns it and the depth of its location.
fn remove_at(location: Location<'_, '_>, moved: &mut usize) -> Result<(Value, usize), EditError> {
    let key = &*location.segment;
    let value = match location.container {
        Value::Object(map) => {
            map.remove(key).ok_or_else(|| format!("Unable to remove nonexistent key: {key}: {MISSING}"))?
        }
        Value::Array(list) => {
            let index = index(key, list.len())?;
            charge_moved(moved, list.len() - index).map_err(EditError::Limit)?;
            list.remove(index)
        }
        _ => return Err(MISSING.to_owned().into()),
    };
    Ok((value, location.depth))
}

/// Adds to the total in `moved`, and fails if that exceeds [`MAX_MOVED`].
fn charge_moved(moved: &mut usize, more: usize) -> Result<(), ApiError> {
    *moved += more;
    if *moved > MAX_MOVED {
        return Err(ApiError::too_large(format!(
            "Request entity too large: The operations of a JSON patch may move at most {MAX_MOVED} list elements and bytes"
        )));
    }
    Ok(())
}

/// Returns the segments of a path. Text before the first slash is ignored.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').skip(1)
}

/// Returns the depth of the value at a path.
fn path_depth(path: &str) -> usize {
    segments(path).count()
}

/// Resolves a path. Returns None if a list or map on the path is missing.
fn find<'o, 'p>(object: &'o mut Value, path: &'p str, trace: bool) -> Option<Location<'o, 'p>> {
    let mut segments = segments(path).peekable();
    let mut current = object;
    let mut depth = 0;
    while let Some(segment) = segments.next() {
        let segment = unescape(segment);
        depth += 1;
        if segments.peek().is_none() {
            return Some(Location { container: current, segment, depth });
        }
        current = match current {
            Value::Object(map) => map.get_mut(&*segment)?,
            Value::Array(list) => {
                let index = index(&segment, list.len()).ok()?;
                list.get_mut(index)?
            }
            _ => return None,
        };
        match current {
            Value::Object(map) if trace => {
                map.insert(TRACE.into(), Value::Null);
            }
            Value::Object(_) | Value::Array(_) => {}
            _ => return None,
        }
    }
    None
}

/// Compares two values and ignores trace marks.
fn equal_ignoring_trace(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            let member_count = |map: &Map<String, Value>| map.len() - usize::from(map.contains_key(TRACE));
            let mut members = a.iter().filter(|(key, _)| *key != TRACE);
            member_count(a) == member_count(b)
                && members.all(|(key, value)| b.get(key).is_some_and(|other| equal_ignoring_trace(value, other)))
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| equal_ignoring_trace(a, b))
        }
        _ => a == b,
    }
}

/// Decodes the escape sequences of a JSON pointer segment (RFC 6901).
fn unescape(segment: &str) -> Cow<'_, str> {
    if segment.contains('~') {
        Cow::Owned(segment.replace("~1", "/").replace("~0", "~"))
    } else {
        Cow::Borrowed(segment)
    }
}

/// Returns a member or an element. A missing map member is `None`, but a missing list element is an error.
fn get<'v>(container: &'v Value, key: &str) -> Result<Option<&'v Value>, String> {
    match container {
        Value::Object(map) => Ok(map.get(key)),
        Value::Array(list) => Ok(Some(&list[index(key, list.len())?])),
        _ => Err(MISSING.to_owned()),
    }
}

/// Parses an index into a list of `len` elements. Negative indexes count from the end.
fn index(text: &str, len: usize) -> Result<usize, String> {
    let number: i64 = text.parse().map_err(|_| format!("strconv.Atoi: parsing {}: invalid syntax", go_quote(text)))?;
    let from_start = if number < 0 { number.checked_add_unsigned(len as u64) } else { Some(number) };
    let index = from_start.and_then(|index| usize::try_from(index).ok()).filter(|index| *index < len);
    index.ok_or_else(|| format!("Unable to access invalid index: {number}: invalid index referenced"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_match_evanphx_json_patch() {
        for (operation, message) in [
            (
                json!({"op": "remove", "path": "/a/x"}),
                "remove operation does not apply: doc is missing path: \"/a/x\": missing value",
            ),
            (
                json!({"op": "remove", "path": "/m/x"}),
                "error in remove for path: '/m/x': Unable to remove nonexistent key: x: missing value",
            ),
            (
                json!({"op": "replace", "path": "/l/7", "value": 1}),
                "replace operation does not apply: doc is missing key: /l/7: missing value",
            ),
            (
                json!({"op": "add", "path": "/l/7", "value": 1}),
                "error in add for path: '/l/7': Unable to access invalid index: 7: invalid index referenced",
            ),
            (
                json!({"op": "add", "path": "/l/x", "value": 1}),
                "error in add for path: '/l/x': value was not a proper array index: 'x': strconv.Atoi: parsing \"x\": invalid syntax",
            ),
            (
                json!({"op": "move", "from": "/m/x", "path": "/b"}),
                "error in move for path: 'x': Unable to remove nonexistent key: x: missing value",
            ),
            (
                json!({"op": "copy", "from": "/a/x", "path": "/b"}),
                "copy operation does not apply: doc is missing from path: /a/x: missing value",
            ),
            (json!({"op": "test", "path": "/m/k", "value": 2}), "testing value /m/k failed: test failed"),
            (json!({"op": "add", "value": 2}), "add operation failed to decode path: missing value"),
            (json!({"op": "swap", "path": "/m"}), "Unexpected kind: swap"),
        ] {
            let mut object = json!({"m": {"k": 1}, "l": [1, 2]});
            let error = run_operations(std::slice::from_ref(&operation), &mut object).unwrap_err();
            assert_eq!((error.to_string(), error.is_test()), (message.to_owned(), operation["op"] == "test"));
        }
    }
}
