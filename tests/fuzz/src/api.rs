//! What clients send.

use std::sync::LazyLock;

use kontiki_api::cel;
use kontiki_api::codec::excerpt::{Excerpt, Unread};
use kontiki_api::codec::protobuf as wire;
use kontiki_api::codec::{
    ExpectedKind, Media, Validation, canonicalize, decode, decode_body, decode_untyped, decode_untyped_strict,
    encode_for_store, from_yaml, to_pretty, to_yaml,
};
use kontiki_api::custom::Definition;
use kontiki_api::discovery::BUILTIN;
use kontiki_api::discovery::{Registry, Resource};
use kontiki_api::error::ApiError;
use kontiki_api::etcd::Layout;
use kontiki_api::field::Errors;
use kontiki_api::kinds::{self, Kind, meta};
use kontiki_api::managed::{self, Write};
use kontiki_api::openapi::Form;
use kontiki_api::patch::{self, PatchKind};
use kontiki_api::schema::{Node, builtin};
use kontiki_api::selector::{FieldSelector, LabelSelector};
use kontiki_api::{quantity as amounts, table, time as times};
use kontiki_audit::chain::Checker;
use kontiki_audit::policy::Policy;
use kontiki_base::request::{Query, RequestInfo};
use kontiki_resources::list::Token;
use serde_json::{Value, json};

use crate::SEPARATOR;
use crate::source::Source;

struct Known {
    resource: std::sync::Arc<Resource>,
    rules: &'static dyn Kind,
    node: Node<'static>,
}

impl Known {
    fn target(&self) -> ExpectedKind<'_> {
        ExpectedKind { group: &self.resource.group, version: &self.resource.version, kind: &self.resource.kind }
    }
}

static KNOWN: LazyLock<Vec<Known>> = LazyLock::new(|| {
    let registry = Registry::builtin();
    let versions = registry.groups().iter().flat_map(|group| &group.versions);
    let known = versions.flat_map(|version| &version.resources).filter_map(|resource| {
        let rules = kinds::find(&resource.group, &resource.kind)?;
        let node = builtin().kind(&resource.group, &resource.version, &resource.kind)?;
        Some(Known { resource: resource.clone(), rules, node })
    });
    known.collect()
});

fn pod() -> &'static Known {
    KNOWN.iter().find(|known| &*known.resource.kind == "Pod").expect("pods")
}

fn text(bytes: &[u8]) -> &str {
    let valid = std::str::from_utf8(bytes).map_or_else(|error| error.valid_up_to(), |text| text.len());
    std::str::from_utf8(&bytes[..valid]).unwrap_or_default()
}

/// What is canonical stays as it is on every way, and is read again by what reads stored objects.
fn keeps(node: Node<'_>, object: &Value) {
    // Deeper than a body may be it can become by its managed fields; then it is refused.
    let Ok((stored, _)) = encode_for_store(object) else { return };
    let shown = || String::from_utf8_lossy(&stored).into_owned();
    if let Err(error) = serde_json::from_slice::<Value>(&stored) {
        panic!("{error}: {}", shown());
    }
    let read = decode(node, &stored).unwrap_or_else(|error| panic!("{error}: {}", shown()));
    assert_eq!(encode_for_store(&read.value).map(|(bytes, _)| bytes).as_ref(), Ok(&stored), "{}", shown());
    let encode = |object: &Value| wire::encode(node, object.to_string().as_bytes()).expect("JSON of an object");
    let message = encode(object);
    let mut read = wire::decode(node, &message).unwrap_or_else(|error| panic!("{error}: {}", shown()));
    canonicalize(node, &mut read);
    assert_eq!(encode(&read), message, "{}", shown());
    // What is read first may differ: a large float without a fraction comes back from YAML as an integer.
    let through_yaml = |object| from_yaml(&to_yaml(object)).unwrap_or_else(|error| panic!("{error}: {}", shown()));
    let yaml = through_yaml(object).value;
    assert_eq!(through_yaml(&yaml).value, yaml);
    let _ = to_pretty(object);
}

pub fn json(bytes: &[u8]) {
    for known in [pod(), &KNOWN[bytes.len() % KNOWN.len()]] {
        let _ = decode::decode_ignoring_case(known.node, bytes);
        for validation in [Validation::Ignore, Validation::Strict] {
            if let Ok((object, _)) = decode_body(known.target(), Media::Json, bytes, validation) {
                keeps(known.node, &object);
            }
        }
    }
}

pub fn untyped_json(bytes: &[u8]) {
    if let Some(excerpt) = Excerpt::of(bytes, Unread::Fields(&["env"])) {
        assert_eq!(excerpt.complete(excerpt.text.as_bytes()).as_deref(), Some(bytes));
    }
    let read = decode_untyped(bytes);
    if let Ok((strict, _)) = decode_untyped_strict(bytes) {
        assert_eq!(read.as_ref().ok(), Some(&strict));
    }
    if let Ok(value) = read {
        assert_eq!(decode_untyped(value.to_string().as_bytes()).ok(), Some(value));
    }
}

pub fn yaml(bytes: &[u8]) {
    if let Ok(read) = from_yaml(bytes) {
        let written = to_yaml(&read.value);
        let again = from_yaml(&written).map(|yaml| yaml.value);
        assert_eq!(again.as_ref(), Ok(&read.value), "{}", String::from_utf8_lossy(&written));
    }
    let _ = decode_body(pod().target(), Media::Yaml, bytes, Validation::Strict);
}

pub fn protobuf(bytes: &[u8]) {
    let (choice, bytes) = bytes.split_first().unwrap_or((&0, &[]));
    let known = &KNOWN[usize::from(*choice) % KNOWN.len()];
    let _ = decode_body(known.target(), Media::Protobuf, bytes, Validation::Strict);
    if let Ok(mut object) = wire::decode(known.node, bytes) {
        canonicalize(known.node, &mut object);
        keeps(known.node, &object);
    }
}

/// An object as a client could send it, canonical and in the version of the request.
fn generated(known: &Known, source: &mut Source<'_>) -> Option<Value> {
    let mut object = source.value(known.node, 0);
    object["apiVersion"] = known.resource.api_version().into();
    object["kind"] = json!(known.resource.kind);
    let body = object.to_string();
    let (object, _) = decode_body(known.target(), Media::Json, body.as_bytes(), Validation::Warn).ok()?;
    keeps(known.node, &object);
    Some(object)
}

/// With defaults and in the stored version, as it is before admission.
fn taken(known: &Known, mut object: Value) -> Value {
    known.rules.default(&mut object);
    known.rules.to_storage(&mut object);
    object
}

fn stored_node(known: &Known, object: &Value) -> Node<'static> {
    let api_version = object["apiVersion"].as_str().unwrap_or_default();
    let (group, version) = api_version.split_once('/').unwrap_or(("", "v1"));
    builtin().kind(group, version, &known.resource.kind).expect("a stored version")
}

/// Decides on a new object, but for what depends on others; what is then stored if it is valid.
fn create(known: &Known, object: Value) -> Value {
    let rules = known.rules;
    let resource = &known.resource;
    let mut object = taken(known, object);
    let node = stored_node(known, &object);
    managed::update(write(known), None, &mut object);
    rules.prepare_create(&mut object);
    canonicalize(node, &mut object);
    let mut errors = Errors::default();
    meta::validate_create(rules, resource.namespaced, &object, &mut errors);
    rules.validate(&object, &mut errors);
    errors.show_as_given(&object, node);
    let _ = ApiError::invalid(&resource.group, &resource.kind, "a", &errors);
    rules.warnings(&object, None);
    show(known, &object);
    keeps(node, &object);
    object
}

/// Decides on a change to an object and to its status.
fn update(known: &Known, changed: Value, old: &Value) {
    let rules = known.rules;
    let resource = &known.resource;
    let mut changed = taken(known, changed);
    let node = stored_node(known, &changed);
    managed::update(write(known), Some(old), &mut changed);
    let mut status = changed.clone();
    rules.prepare_update(&mut changed, old);
    canonicalize(node, &mut changed);
    let mut errors = Errors::default();
    meta::validate_update(rules, resource.namespaced, &changed, old, &mut errors);
    rules.validate_update(&changed, old, &mut errors);
    rules.generation_moves(&changed, old);
    rules.warnings(&changed, Some(old));
    show(known, &changed);
    keeps(node, &changed);
    rules.prepare_status_update(&mut status, old);
    canonicalize(node, &mut status);
    meta::validate_subresource_update(resource.namespaced, &status, old, &mut errors);
    rules.validate_status_update(&status, old, &mut errors);
    let _ = ApiError::invalid(&resource.group, &resource.kind, "a", &errors);
    show(known, &status);
}

/// Two objects that the schema made: one is created, the other takes its place.
pub fn object(bytes: &[u8]) {
    let mut source = Source(bytes);
    let known = &KNOWN[source.byte() % KNOWN.len()];
    let Some(object) = generated(known, &mut source) else { return };
    let old = create(known, object);
    if let Some(changed) = generated(known, &mut source) {
        update(known, changed, &old);
    }
}

/// Two requests: a body that creates an object, in any format, and one that patches it or takes its place.
pub fn write_request(bytes: &[u8]) {
    let mut source = Source(bytes);
    let known = &KNOWN[source.byte() % KNOWN.len()];
    let how = source.byte();
    let then = source.byte();
    let media = [Media::Json, Media::Yaml, Media::Protobuf][how % 3];
    let validation = [Validation::Ignore, Validation::Warn, Validation::Strict][how / 3 % 3];
    let mut bodies = source.0.splitn(2, |byte| *byte == SEPARATOR);
    let first = bodies.next().unwrap_or_default();
    let second = bodies.next().unwrap_or_default();
    let Ok((object, _)) = decode_body(known.target(), media, first, validation) else { return };
    let old = create(known, object);
    let mut shown = old.clone();
    known.rules.from_storage(&mut shown, &known.resource.version);
    let changed = match then % 5 {
        4 => decode_body(known.target(), media, second, validation).map(|(object, _)| object),
        3 => managed::apply(write(known), known.target(), Some(&shown), second, validation, then & 8 == 0)
            .map(|(object, _)| object),
        kind => {
            let kind = [PatchKind::Json, PatchKind::Merge, PatchKind::Strategic][kind];
            patch::apply(kind, known.target(), known.node, &shown, second, validation).map(|patched| patched.object)
        }
    };
    if let Some(changed) = changed.ok().filter(has_version) {
        update(known, changed, &old);
    }
}

/// Returns an input of [`write_request`] that creates an object and sends it again, in the way that `then` selects.
pub fn write_input(object: &Value, then: u8) -> Option<Vec<u8>> {
    let is_kind =
        |known: &Known| object["kind"] == *known.resource.kind && object["apiVersion"] == known.resource.api_version();
    let kind = u8::try_from(KNOWN.iter().position(is_kind)?).ok()?;
    let body = object.to_string();
    Some([&[kind, 0, then], body.as_bytes(), &[SEPARATOR], body.as_bytes()].concat())
}

/// A patch that removes the version leaves an empty object, which the server refuses because it has no name.
fn has_version(object: &Value) -> bool {
    object.get("apiVersion").is_some()
}

fn show(known: &Known, object: &Value) {
    let cells = table::cells(&known.resource.table, object);
    // One kind has a cell without a column, as upstream has.
    let columns = table::columns(&known.resource.table).as_array().map_or(0, Vec::len);
    assert!(cells.len() >= columns, "{}: {cells:?}", known.resource.kind);
    for (_, of) in known.rules.selectable() {
        of(object);
    }
    known.rules.grace(object, None);
    let mut shown = object.clone();
    known.rules.from_storage(&mut shown, &known.resource.version);
}

fn write(known: &Known) -> Write<'_> {
    let api_version = match (&*known.resource.group, &*known.resource.version) {
        ("", version) => version,
        (group, version) => {
            API_VERSIONS.iter().find(|text| text.split_once('/') == Some((group, version))).map_or("v1", |text| text)
        }
    };
    Write {
        versions: &*BUILTIN,
        api_version,
        subresource: "",
        manager: "m",
        reset: known.resource.reset(""),
        now: "2026-01-02T03:04:05Z",
    }
}

static API_VERSIONS: LazyLock<Vec<String>> =
    LazyLock::new(|| KNOWN.iter().map(|known| known.resource.api_version()).collect());

/// The schema of a custom resource, an object of it, and one that takes its place.
pub fn custom_resource(bytes: &[u8]) {
    let mut parts = bytes.splitn(3, |byte| *byte == SEPARATOR);
    let mut part = || parts.next().unwrap_or_default();
    let Ok(schema) = serde_json::from_slice::<Value>(part()) else { return };
    let mut definition = json!({
        "metadata": {"name": "widgets.g.io"},
        "spec": {
            "group": "g.io", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": schema}}],
        },
    });
    let rules = kinds::find("apiextensions.k8s.io", "CustomResourceDefinition").expect("definitions are built in");
    rules.default(&mut definition);
    let mut errors = Errors::default();
    rules.validate(&definition, &mut errors);
    if !errors.is_empty() {
        return;
    }
    let definition = Definition::compile(&definition);
    let version = definition.version("v1").expect("served");
    for form in [Form::V2, Form::V3] {
        version.openapi(form);
    }
    let mut old = None;
    for body in [part(), part()] {
        let Ok((mut object, _)) = version.decode(Media::Json, body, Validation::Warn) else { return };
        assert_eq!(version.conform(&mut object), Ok(Vec::new()));
        version.default(&mut object);
        version.canonicalize(&mut object);
        // As in kube-apiserver, the defaults of a map's values aren't validated, so they may have unknown fields.
        if schema.to_string().contains("additionalProperties") {
            version.refresh(&mut object);
        }
        let complete = object.clone();
        version.refresh(&mut object);
        assert_eq!(object, complete);
        let mut errors = Errors::default();
        match &old {
            Some(old) => version.validate_update(&object, old, &mut errors),
            None => version.validate(&object, &mut errors),
        }
        version.cells(&object);
        old = Some(object);
    }
}

const CURRENT: &str = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a","namespace":"n","labels":{"a":"b"},"finalizers":["x/y"],
    "managedFields":[{"manager":"o","operation":"Apply","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{},"f:image":{},"f:name":{}}}}}}]},
    "spec":{"containers":[{"name":"c","image":"i","ports":[{"containerPort":80,"protocol":"TCP"}],"env":[{"name":"A","value":"B"}]}],
    "tolerations":[{"key":"k"}],"volumes":[{"name":"v","emptyDir":{}}]}}"#;

static POD: LazyLock<Value> =
    LazyLock::new(|| decode(pod().node, CURRENT.as_bytes()).map(|decoded| decoded.value).expect("a pod"));

pub fn patch(bytes: &[u8]) {
    let (choice, body) = bytes.split_first().unwrap_or((&0, &[]));
    patched(pod(), &POD, *choice, body);
}

/// A patch whose members exist, on an object of any kind.
pub fn generated_patch(bytes: &[u8]) {
    let mut source = Source(bytes);
    let known = &KNOWN[source.byte() % KNOWN.len()];
    let choice = source.byte() as u8;
    let Some(object) = generated(known, &mut source) else { return };
    let mut object = taken(known, object);
    managed::update(write(known), None, &mut object);
    let mut body = source.value(known.node, 0);
    body["apiVersion"] = known.resource.api_version().into();
    body["kind"] = json!(known.resource.kind);
    patched(known, &object, choice, body.to_string().as_bytes());
}

fn patched(known: &Known, object: &Value, choice: u8, body: &[u8]) {
    let kind = match choice % 4 {
        0 => PatchKind::Json,
        1 => PatchKind::Merge,
        2 => PatchKind::Strategic,
        _ => {
            let force = choice & 4 == 0;
            let applied = managed::apply(write(known), known.target(), Some(object), body, Validation::Warn, force);
            return applied.map_or((), |(object, _)| keeps(known.node, &object));
        }
    };
    for validation in [Validation::Ignore, Validation::Strict] {
        if let Ok(patched) = patch::apply(kind, known.target(), known.node, object, body, validation)
            && has_version(&patched.object)
        {
            keeps(known.node, &patched.object);
        }
    }
}

pub fn audit_policy(bytes: &[u8]) {
    let Ok((policy, _)) = Policy::parse(bytes) else { return };
    for path in ["/api/v1/namespaces/a/pods/b/log", "/apis/apps/v1/deployments", "/healthz"] {
        let method = "GET".parse().expect("a method");
        policy.verdict(None, &RequestInfo::read(&method, path, &Query::read(None)));
    }
}

/// Lines of an audit log.
pub fn audit_log(bytes: &[u8]) {
    let mut checker = Checker::default();
    for line in bytes.split(|byte| *byte == b'\n') {
        checker.check(line);
    }
    // What the server appends is always valid, whatever was there before.
    let mut chain = checker.end();
    let mut log = Vec::new();
    chain.append(br#"{"stageTimestamp":"t"}"#, &mut log);
    log.pop();
    assert!(checker.records == 0 || checker.check(&log).is_none());
}

pub fn label_selector(bytes: &[u8]) {
    if let Ok(selector) = LabelSelector::parse(text(bytes)) {
        selector.matches(|label| (label.len() % 2 == 0).then_some("12"));
    }
}

pub fn field_selector(bytes: &[u8]) {
    if let Ok(selector) = FieldSelector::parse(text(bytes)) {
        selector.exact("metadata.name");
    }
}

pub fn quantity(bytes: &[u8]) {
    let text = text(bytes);
    if let Ok(canonical) = amounts::canonical(text) {
        let again = amounts::canonical(&canonical);
        assert_eq!(again.as_deref().ok(), Some(&*canonical), "{text:?}");
    }
    if let Ok(amount) = amounts::Quantity::parse(text) {
        let read = amounts::Quantity::parse(&amount.to_string());
        assert_eq!(read.map(|read| read.nanos()).ok(), Some(amount.nanos()), "{text:?} is printed as {amount}");
        let _ = (amount.value(), amount.milli_value(), amount.plus(&amount).to_string(), amount.round_up_milli());
    }
}

pub fn time(bytes: &[u8]) {
    let text = text(bytes);
    if let Ok(time) = times::parse(text) {
        assert_eq!(times::parse(&time.to_string()).map(|read| read.seconds), Ok(time.seconds), "{text:?}");
    }
    if let Ok(time) = times::parse_micro(text) {
        assert_eq!(
            times::parse_micro(&time.to_micro_string()).map(|read| read.to_micro_string()),
            Ok(time.to_micro_string())
        );
    }
    let _ = (times::canonical(text), times::canonical_micro(text));
    if let Ok(nanos) = times::parse_duration(text) {
        assert_eq!(times::parse_duration(&times::print_duration(nanos)), Ok(nanos), "{text:?}");
    }
}

/// A custom resource with a value of each type that rules can see, and its schema.
static RULED: LazyLock<(cel::Scope, Value)> = LazyLock::new(|| {
    let text = json!({"type": "string", "maxLength": 10});
    let schema = json!({"type": "object", "properties": {
        "s": text, "i": {"type": "integer"}, "n": {"type": "number"}, "b": {"type": "boolean"},
        "l": {"type": "array", "items": text}, "m": {"type": "object", "additionalProperties": text},
        "x": {"x-kubernetes-int-or-string": true}, "t": {"type": "string", "format": "date-time"},
        "d": {"type": "string", "format": "duration"}, "y": {"type": "string", "format": "byte"},
        "k": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a"], "items":
            {"type": "object", "required": ["a"], "properties": {"a": text, "b": text}}},
    }});
    let object = json!({
        "s": "abc", "i": 3, "n": 1.5, "b": true, "l": ["a", "b", "ä"], "m": {"a": "b", "c": "d"}, "x": "25%",
        "t": "2026-01-02T03:04:05+01:00", "d": "1h2m", "y": "QUI=", "k": [{"a": "1", "b": "2"}, {"a": "2"}],
    });
    let decl = cel::Decl::of_schema(&schema, true).expect("a schema with a type");
    (cel::Scope::rule(&decl, false), object)
});

pub fn expression(bytes: &[u8]) {
    let text = text(bytes);
    let (rule, object) = &*RULED;
    let variables = ["self", "oldSelf", "object", "oldObject", "device"].map(|name| (name, cel::Value::json(object)));
    for scope in [&cel::Scope::device(), &cel::Scope::policy(true, true, false), rule] {
        match cel::compile(text, scope, cel::Output::Any) {
            Ok(program) => {
                let mut budget = cel::RUNTIME_BUDGET;
                let _ = program.run(&variables, &mut budget).map(|value| value.to_json());
            }
            // Whatever the parser refuses, the grammar must have words for.
            Err(problem) => assert!(!problem.to_string().contains("Syntax error: malformed expression"), "{text:?}"),
        }
    }
}

/// The input is a count, and three lines: how an expression begins, what is repeated in it, and how it ends.
pub fn long_expression(bytes: &[u8]) {
    let mut source = Source(bytes);
    let count = 16 * source.byte();
    let mut lines = text(source.0).splitn(3, '\n');
    let mut line = || lines.next().unwrap_or_default();
    let begin = line();
    let unit = line();
    let end = line();
    // As long as one may be that selects a device.
    let count = count.min(10_240 / unit.len().max(1));
    expression([begin, &unit.repeat(count), end].concat().as_bytes());
}

pub fn request(bytes: &[u8]) {
    let line = text(bytes);
    let (method, uri) = line.split_once(' ').unwrap_or(("GET", line));
    let (path, query) = uri.split_once('?').map_or((uri, None), |(path, query)| (path, Some(query)));
    let query = Query::read(query);
    if let Ok(method) = method.parse() {
        RequestInfo::read(&method, path, &query);
    }
    query.all("labelSelector").for_each(drop);
}

pub fn continue_token(bytes: &[u8]) {
    if let Ok(token) = Token::decode(text(bytes)) {
        assert_eq!(Token::decode(&token.encode()).map(|read| read.encode()), Ok(token.encode()));
    }
}

/// What kube-apiserver stores in etcd. The first byte selects the type.
pub fn etcd_value(bytes: &[u8]) {
    static LAYOUT: LazyLock<Layout> = LazyLock::new(Layout::builtin);
    const TABLES: [&str; 3] =
        ["pods", "customresourcedefinitions.apiextensions.k8s.io", "horizontalpodautoscalers.autoscaling"];
    let Some((first, value)) = bytes.split_first() else { return };
    let stored = LAYOUT.of_table(TABLES[usize::from(*first) % TABLES.len()]).expect("a stored type");
    if let Ok(object) = stored.decode(value) {
        let _ = stored.decode(&stored.encode(object));
    }
}
