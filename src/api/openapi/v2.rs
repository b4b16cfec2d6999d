//! Generates OpenAPI version 2 from the documents of version 3.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Encoding, Generated, Members, proto};
use crate::release::Release;

/// Collects paths and definitions as JSON text. Parsed values of all documents would take much more memory.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Collector {
    pub(super) paths: Members,
    pub(super) definitions: Members,
}

impl Collector {
    /// Converts a v3 document and adds its paths and schemas.
    pub(super) fn add(&mut self, mut document: Generated) {
        self.paths.extend(paths(document.paths));
        for (name, schema) in take_map(document.rest.pointer_mut("/components/schemas")) {
            // Kinds that every group has list an additional group in each document, so their kinds are merged.
            let existing = self.definitions.entry(name).or_insert_with(|| convert_schema(schema.clone()).to_string());
            if schema["x-kubernetes-group-version-kind"].as_array().is_some_and(|kinds| kinds.len() > 1) {
                *existing = merge_kinds(existing, &schema);
            }
        }
    }

    /// Extracts the paths with a prefix from an aggregated server's document, with the definitions they refer to.
    pub(super) fn from_aggregated_server(mut document: Value, prefix: &str) -> Collector {
        let shared = take_shared(&mut document);
        let mut definitions = take_map(document.get_mut("definitions"));
        let mut part = Collector::default();
        let mut needed = Vec::new();
        for (path, mut item) in take_map(document.get_mut("paths")) {
            if path.starts_with(prefix) {
                inline_shared(&mut item, &shared);
                collect_references(&item, &mut needed);
                part.paths.insert(path, item.to_string());
            }
        }
        while let Some(name) = needed.pop() {
            if let Some(schema) = definitions.remove(&name) {
                collect_references(&schema, &mut needed);
                part.definitions.insert(name, schema.to_string());
            }
        }
        part
    }

    /// Gives a suffix such as `_v2` to each definition whose name means something else in `existing`.
    fn rename_conflicts(&mut self, existing: &Members) {
        // Every server has its own copy of these. Clients reject a document that defines a kind twice.
        const BUILTIN_PREFIXES: [&str; 2] = ["io.k8s.api.", "io.k8s.apimachinery."];

        let mut new_names = BTreeMap::new();
        for (name, text) in &self.definitions {
            let conflicts = |name: &String| existing.get(name).is_some_and(|other| other != text);
            if conflicts(name) && !BUILTIN_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                let is_free = |name: &String| !conflicts(name) && !self.definitions.contains_key(name);
                let new_name = (2..u32::MAX).map(|number| format!("{name}_v{number}")).find(is_free);
                new_names.extend(new_name.map(|new_name| (name.clone(), new_name)));
            }
        }
        if new_names.is_empty() {
            return;
        }

        for text in self.paths.values_mut().chain(self.definitions.values_mut()) {
            let mut value: Value = serde_json::from_str(text).unwrap_or_default();
            rename_references(&mut value, &new_names);
            *text = value.to_string();
        }
        for (name, new_name) in new_names {
            if let Some(text) = self.definitions.remove(&name) {
                self.definitions.insert(new_name, text);
            }
        }
    }

    /// Adds the paths and definitions that don't exist yet.
    pub(super) fn merge(&mut self, mut other: Collector) {
        other.rename_conflicts(&self.definitions);
        for (existing, additional) in [(&mut self.paths, other.paths), (&mut self.definitions, other.definitions)] {
            for (name, text) in additional {
                existing.entry(name).or_insert(text);
            }
        }
    }
}

/// Returns the fixed bytes of a document: before the paths, between paths and definitions, and at the end.
pub(super) fn frame(release: Release, encoding: Encoding) -> [Vec<u8>; 3] {
    match encoding {
        Encoding::Protobuf => [proto::head(&head(release)), Vec::new(), Vec::new()],
        Encoding::Json => {
            let mut head = head(release).to_string();
            // Remove the closing brace, since more fields follow.
            head.pop();
            [format!(r#"{head},"paths":{{"#).as_str(), r#"},"definitions":{"#, "}}"].map(Vec::from)
        }
    }
}

fn head(release: Release) -> Value {
    json!({
        "info": {"title": "Kubernetes", "version": release},
        "security": [{"BearerToken": []}],
        "securityDefinitions": {"BearerToken": {
            "description": "Bearer Token authentication",
            "in": "header",
            "name": "authorization",
            "type": "apiKey",
        }},
        "swagger": "2.0",
    })
}

/// Moves a map out of a document, and leaves null. Returns an empty map for any other value.
pub(super) fn take_map(value: Option<&mut Value>) -> Map<String, Value> {
    match value.map(Value::take) {
        Some(Value::Object(map)) => map,
        _ => Map::new(),
    }
}

/// Moves the shared parameters and responses out of a document. Their keys are the references to them.
pub(super) fn take_shared(document: &mut Value) -> Map<String, Value> {
    let mut shared = Map::new();
    for section in ["parameters", "responses"] {
        for (name, value) in take_map(document.get_mut(section)) {
            shared.insert(format!("#/{section}/{name}"), value);
        }
    }
    shared
}

/// Replaces references to the results of [`take_shared`] by their targets.
pub(super) fn inline_shared(value: &mut Value, shared: &Map<String, Value>) {
    if let Some(target) = value.get("$ref").and_then(Value::as_str).and_then(|reference| shared.get(reference)) {
        *value = target.clone();
        return;
    }
    match value {
        Value::Object(map) => map.values_mut().for_each(|value| inline_shared(value, shared)),
        Value::Array(list) => list.iter_mut().for_each(|value| inline_shared(value, shared)),
        _ => {}
    }
}

/// Collects the names of the definitions that a value refers to.
fn collect_references(value: &Value, names: &mut Vec<String>) {
    match value {
        Value::Object(map) => {
            let name = map.get("$ref").and_then(Value::as_str).and_then(|name| name.strip_prefix("#/definitions/"));
            names.extend(name.map(str::to_owned));
            map.values().for_each(|value| collect_references(value, names));
        }
        Value::Array(list) => list.iter().for_each(|value| collect_references(value, names)),
        _ => {}
    }
}

fn rename_references(value: &mut Value, new_names: &BTreeMap<String, String>) {
    if let Some(Value::String(reference)) = value.get_mut("$ref")
        && let Some(new_name) = reference.strip_prefix("#/definitions/").and_then(|name| new_names.get(name))
    {
        *reference = format!("#/definitions/{new_name}");
    }
    match value {
        Value::Object(map) => map.values_mut().for_each(|value| rename_references(value, new_names)),
        Value::Array(list) => list.iter_mut().for_each(|value| rename_references(value, new_names)),
        _ => {}
    }
}

/// Adds the kinds that `schema` lists to those of an existing definition, which is JSON text.
fn merge_kinds(existing: &str, schema: &Value) -> String {
    const KINDS: &str = "x-kubernetes-group-version-kind";
    let mut merged: Value = serde_json::from_str(existing).unwrap_or_default();
    if let (Some(all), Some(additional)) =
        (merged.get_mut(KINDS).and_then(Value::as_array_mut), schema[KINDS].as_array())
    {
        for kind in additional {
            if !all.contains(kind) {
                all.push(kind.clone());
            }
        }
    }
    merged.to_string()
}

/// Converts a schema to version 2: removes defaults, unwraps references, and replaces alternatives of types by one
/// type.
fn convert_schema(schema: Value) -> Value {
    match schema {
        Value::Object(mut map) => {
            if let Some(properties) = map.get_mut("properties") {
                let converted =
                    take_map(Some(properties)).into_iter().map(|(name, value)| (name, convert_schema(value)));
                *properties = Value::Object(converted.collect());
            }
            for inner in ["items", "additionalProperties"] {
                if let Some(value) = map.get_mut(inner) {
                    *value = convert_schema(value.take());
                }
            }
            map.remove("default");
            // Only quantities and int-or-string values have `oneOf`.
            if map.remove("oneOf").is_some() {
                map.insert("type".to_owned(), "string".into());
            }
            if let Some(Value::Array(wrapped)) = map.remove("allOf") {
                for inner in wrapped {
                    map.extend(take_map(Some(&mut convert_schema(inner))));
                }
            }
            if let Some(Value::String(reference)) = map.get_mut("$ref") {
                *reference = reference.replace("#/components/schemas/", "#/definitions/");
            }
            Value::Object(map)
        }
        other => other,
    }
}

/// Converts paths to version 2.
pub(super) fn paths(mut paths: Members) -> Members {
    for text in paths.values_mut() {
        *text = convert_path_item(serde_json::from_str(text).unwrap_or_default()).to_string();
    }
    paths
}

fn convert_path_item(mut item: Value) -> Value {
    for (method, value) in item.as_object_mut().into_iter().flatten() {
        *value = match &**method {
            "parameters" => convert_parameters(value.take()).into(),
            _ => convert_operation(value.take()),
        };
    }
    item
}

/// Replaces the `content` of each response by its `schema`. Returns the media types of all responses.
fn convert_responses(operation: &mut Value) -> Vec<String> {
    let mut produces: Vec<String> = Vec::new();
    for response in operation["responses"].as_object_mut().into_iter().flat_map(|map| map.values_mut()) {
        let content = take_map(response.get_mut("content"));
        if let Some(fields) = response.as_object_mut() {
            fields.remove("content");
        }
        for (media, schema) in content {
            response["schema"] = convert_schema(schema["schema"].clone());
            if !produces.contains(&media) {
                produces.push(media);
            }
        }
    }
    produces
}

/// Converts an operation to version 2, where the body is a parameter and media types are listed once per operation.
fn convert_operation(mut operation: Value) -> Value {
    let produces = convert_responses(&mut operation);
    let mut parameters = convert_parameters(operation["parameters"].take());
    let mut consumes = match operation.get("x-kubernetes-action") {
        Some(_) => vec!["*/*".to_owned()],
        // The documents about the issuer of service account tokens have no schema.
        None if operation["responses"]["200"]["schema"]["type"] == "string" => Vec::new(),
        None => produces.clone(),
    };

    if let Some(fields) = operation.as_object_mut() {
        if let Some(mut body) = fields.remove("requestBody") {
            let required = body["required"].as_bool().unwrap_or(false);
            let content = take_map(body.get_mut("content"));
            let schema = content.values().next().map(|content| convert_schema(content["schema"].clone()));
            let mut parameter = json!({"name": "body", "in": "body", "schema": schema});
            if required {
                parameter["required"] = true.into();
            }
            parameters.insert(0, parameter);
            consumes = content.into_iter().map(|(media, _)| media).collect();
        }
        fields.remove("parameters");
        if !consumes.is_empty() {
            fields.insert("consumes".to_owned(), consumes.into());
        }
        fields.insert("produces".to_owned(), produces.into());
        fields.insert("schemes".to_owned(), json!(["https"]));
        if !parameters.is_empty() {
            fields.insert("parameters".to_owned(), parameters.into());
        }
    }
    operation
}

/// Converts parameters to version 2, where the fields of their `schema` are at the top level.
fn convert_parameters(parameters: Value) -> Vec<Value> {
    let Value::Array(mut list) = parameters else { return Vec::new() };
    for parameter in &mut list {
        let schema = take_map(parameter.get_mut("schema"));
        if let Some(fields) = parameter.as_object_mut() {
            fields.remove("schema");
            fields.extend(schema);
        }
    }
    list
}
