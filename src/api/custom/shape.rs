//! The compiled schema of a custom resource, used for pruning, defaulting and validation.
//!
//! A [`Shape`] is a tree of fields. To save memory, it omits descriptions and stores constraints in a list, which is
//! empty for most fields.

use std::sync::OnceLock;

use serde_json::Value;

use kontiki_values::cache::HeapSize;
use kontiki_values::field::supported_values;
use kontiki_values::object::Fields;
pub use kontiki_values::openapi::Type;
use kontiki_values::openapi::formats::Format;
use kontiki_values::openapi::{EMBEDDED, LIST_KEYS, LIST_TYPE, MAP_TYPE, PRESERVE, RULES, is_set};
use kontiki_values::schema::ListType;

/// One constraint on a value. The variants are in the order in which kube-openapi checks them.
#[derive(Debug)]
pub enum Check {
    /// An unknown type, which no value matches. Only invalid schemas have one.
    NoSuchType(Box<str>),
    AnyOf(Box<[Shape]>),
    OneOf(Box<[Shape]>),
    AllOf(Box<[Shape]>),
    Not(Box<Shape>),
    /// In characters.
    MaxLength(i64),
    MinLength(i64),
    Pattern(Box<str>),
    /// The format and its name in the schema.
    Format(Format, Box<str>),
    MultipleOf(f64),
    Maximum {
        bound: f64,
        exclusive: bool,
    },
    Minimum {
        bound: f64,
        exclusive: bool,
    },
    MinItems(i64),
    MaxItems(i64),
    Enum(Box<Choices>),
    MinProperties(i64),
    MaxProperties(i64),
    Required(Box<[Box<str>]>),
    /// `x-kubernetes-list-map-keys`.
    Keys(Box<[Box<str>]>),
}

impl HeapSize for Check {
    fn heap_bytes(&self) -> usize {
        match self {
            Check::NoSuchType(text) | Check::Pattern(text) | Check::Format(_, text) => text.heap_bytes(),
            Check::AnyOf(shapes) | Check::OneOf(shapes) | Check::AllOf(shapes) => shapes.heap_bytes(),
            Check::Not(shape) => shape.heap_bytes(),
            // The index and the text for errors together are no larger than the values.
            Check::Enum(choices) => size_of::<Choices>() + 2 * choices.values.heap_bytes(),
            Check::Required(names) | Check::Keys(names) => names.heap_bytes(),
            _ => 0,
        }
    }
}

/// The values of an enum.
#[derive(Debug)]
pub struct Choices {
    values: Box<[Value]>,
    /// The indexes of the strings, sorted by string.
    string_indexes: Box<[u32]>,
    /// See [`Choices::supported`].
    supported: OnceLock<Box<str>>,
}

impl Choices {
    fn new(values: &[Value]) -> Choices {
        let mut string_indexes: Vec<u32> =
            (0..).zip(values).filter(|(_, value)| value.is_string()).map(|(index, _)| index).collect();
        string_indexes.sort_by_key(|index| values[*index as usize].as_str());
        Choices { values: values.into(), string_indexes: string_indexes.into(), supported: OnceLock::new() }
    }

    /// The list of the values in errors. It is formatted once, because each item of a list can have such an error.
    pub fn supported(&self) -> &str {
        self.supported.get_or_init(|| {
            let text = |choice: &Value| choice.as_str().map_or_else(|| choice.to_string(), str::to_owned);
            supported_values(&self.values.iter().map(text).collect::<Vec<_>>()).into()
        })
    }

    /// Whether the enum contains a value. Numbers are compared in the form in which the enum has them.
    pub fn contains(&self, value: &Value) -> bool {
        if let Value::String(text) = value {
            let order = |index: &u32| self.values[*index as usize].as_str().cmp(&Some(text));
            return self.string_indexes.binary_search_by(order).is_ok();
        }
        self.values.iter().any(|choice| match (choice, value) {
            (Value::Null, _) => false,
            (Value::Number(choice), Value::Number(number)) => match choice.as_i64() {
                Some(choice) => number.as_i64().or(number.as_f64().map(|float| float as i64)) == Some(choice),
                None => choice.as_f64() == number.as_f64(),
            },
            _ => choice == value,
        })
    }
}

/// `additionalProperties`: the schema of fields that aren't listed in `properties`.
#[derive(Debug)]
pub enum AdditionalProperties {
    /// Not specified: other fields are unknown.
    Unspecified,
    /// `true` or `false`.
    Allowed(bool),
    Schema(Box<Shape>),
}

/// Whether a schema or one of its children has a feature. Walks skip the subtrees that don't.
#[derive(Debug, Clone, Copy, Default)]
pub struct SubtreeFeatures {
    pub defaults: bool,
    pub embedded: bool,
    /// Lists of type set or map.
    pub unique: bool,
    /// `x-kubernetes-validations`.
    pub rules: bool,
}

/// One node of a compiled schema.
#[derive(Debug)]
pub struct Shape {
    pub ty: Type,
    pub nullable: bool,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub preserves_unknown: bool,
    /// `x-kubernetes-embedded-resource`.
    pub embedded: bool,
    /// `x-kubernetes-map-type: atomic`.
    pub atomic: bool,
    /// The schema has a format other than `byte`, whether it is validated or not.
    pub has_format: bool,
    pub list_type: ListType,
    pub has: SubtreeFeatures,
    /// The `properties`, sorted by name.
    pub fields: Box<[(Box<str>, Shape)]>,
    pub additional_properties: AdditionalProperties,
    pub items: Option<Box<Shape>>,
    pub default: Option<Box<Value>>,
    pub checks: Box<[Check]>,
}

impl HeapSize for Shape {
    fn heap_bytes(&self) -> usize {
        let additional_bytes = match &self.additional_properties {
            AdditionalProperties::Schema(shape) => shape.heap_bytes(),
            AdditionalProperties::Unspecified | AdditionalProperties::Allowed(_) => 0,
        };
        let children_bytes = self.fields.heap_bytes() + self.items.heap_bytes() + additional_bytes;
        children_bytes + self.default.heap_bytes() + self.checks.heap_bytes()
    }
}

impl Shape {
    /// Compiles an OpenAPI schema and its descendants.
    pub fn compile(schema: &Value) -> Shape {
        let ty = Type::of(schema);
        let child =
            |field: &str| schema.at(&[field]).filter(|child| child.is_object()).map(Shape::compile).map(Box::new);
        let properties = schema.map_at(&["properties"]).into_iter().flatten();
        let mut fields: Vec<(Box<str>, Shape)> =
            properties.map(|(name, schema)| (name.as_str().into(), Shape::compile(schema))).collect();
        fields.sort_by(|(a, _), (b, _)| a.cmp(b));
        let items = child("items");
        let additional_properties = match schema.at(&["additionalProperties"]) {
            None => AdditionalProperties::Unspecified,
            Some(Value::Bool(allowed)) => AdditionalProperties::Allowed(*allowed),
            Some(schema) => AdditionalProperties::Schema(Box::new(Shape::compile(schema))),
        };
        let list_type = match schema.text_at(&[LIST_TYPE]) {
            "set" => ListType::Set,
            "map" => ListType::Map,
            _ => ListType::Atomic,
        };
        let default = schema.at(&["default"]).cloned().map(Box::new);
        let embedded = is_set(schema, EMBEDDED);

        let mut has = SubtreeFeatures {
            defaults: default.is_some(),
            embedded,
            unique: list_type != ListType::Atomic,
            rules: !schema.list_at(&[RULES]).is_empty(),
        };
        let additional_shape = match &additional_properties {
            AdditionalProperties::Schema(shape) => Some(&**shape),
            _ => None,
        };
        for child_shape in fields.iter().map(|(_, shape)| shape).chain(items.as_deref()).chain(additional_shape) {
            has.defaults |= child_shape.has.defaults;
            has.embedded |= child_shape.has.embedded;
            has.unique |= child_shape.has.unique;
            has.rules |= child_shape.has.rules;
        }

        Shape {
            ty,
            nullable: is_set(schema, "nullable"),
            preserves_unknown: is_set(schema, PRESERVE),
            embedded,
            atomic: schema.text_at(&[MAP_TYPE]) == "atomic",
            has_format: !matches!(schema.text_at(&["format"]), "" | "byte"),
            list_type,
            has,
            fields: fields.into(),
            additional_properties,
            items,
            default,
            checks: checks(schema, ty).into(),
        }
    }

    /// The schema of a field that is listed in `properties`.
    pub fn property(&self, name: &str) -> Option<&Shape> {
        let at = self.fields.binary_search_by(|(known, _)| (**known).cmp(name)).ok()?;
        Some(&self.fields[at].1)
    }

    /// The schema of any field, including those that `additionalProperties` allows.
    pub fn field(&self, name: &str) -> Option<&Shape> {
        self.property(name).or(match &self.additional_properties {
            AdditionalProperties::Schema(shape) => Some(shape),
            _ => None,
        })
    }

    /// The format and its name in the schema, if the schema has a format that is validated.
    pub fn format(&self) -> Option<(Format, &str)> {
        self.checks.iter().find_map(|check| match check {
            Check::Format(format, name) => Some((*format, &**name)),
            _ => None,
        })
    }

    /// The keys of a list of type map.
    pub fn keys(&self) -> &[Box<str>] {
        let keys = self.checks.iter().find_map(|check| match check {
            Check::Keys(keys) => Some(&**keys),
            _ => None,
        });
        keys.unwrap_or_default()
    }
}

fn texts(schema: &Value, field: &str) -> Box<[Box<str>]> {
    schema.list_at(&[field]).iter().filter_map(Value::as_str).map(Box::from).collect()
}

/// Collects the constraints of one schema node, in the order in which they are checked.
fn checks(schema: &Value, ty: Type) -> Vec<Check> {
    let text = |field: &str| Some(schema.text_at(&[field])).filter(|text| !text.is_empty());
    let mut checks = Vec::new();
    checks.extend(text("type").filter(|_| ty == Type::Any).map(|name| Check::NoSuchType(name.into())));
    // Fast path: most schemas have no constraints.
    if schema.as_object().is_none_or(|map| map.keys().all(|key| is_unconstraining_keyword(key))) {
        return checks;
    }

    let shapes = |field: &str| {
        let list = schema.list_at(&[field]);
        (!list.is_empty()).then(|| list.iter().map(Shape::compile).collect::<Box<[Shape]>>())
    };
    let number = |field: &str| schema.at(&[field]).and_then(Value::as_f64);
    let count = |field: &str| schema.int_at(&[field]);
    checks.extend(shapes("anyOf").map(Check::AnyOf));
    checks.extend(shapes("oneOf").map(Check::OneOf));
    checks.extend(shapes("allOf").map(Check::AllOf));
    checks.extend(schema.at(&["not"]).map(|not| Check::Not(Box::new(Shape::compile(not)))));
    checks.extend(count("maxLength").map(Check::MaxLength));
    checks.extend(count("minLength").map(Check::MinLength));
    checks.extend(text("pattern").map(|pattern| Check::Pattern(pattern.into())));
    let format = text("format").and_then(|name| Some((Format::of(name, ty)?, name)));
    checks.extend(format.map(|(format, name)| Check::Format(format, name.into())));
    checks.extend(number("multipleOf").map(Check::MultipleOf));
    let bound = |limit: &str, exclusive: &str| Some((number(limit)?, is_set(schema, exclusive)));
    let minimum = bound("minimum", "exclusiveMinimum");
    checks.extend(minimum.map(|(bound, exclusive)| Check::Minimum { bound, exclusive }));
    let maximum = bound("maximum", "exclusiveMaximum");
    checks.extend(maximum.map(|(bound, exclusive)| Check::Maximum { bound, exclusive }));
    checks.extend(count("minItems").map(Check::MinItems));
    checks.extend(count("maxItems").map(Check::MaxItems));
    let choices = schema.list_at(&["enum"]);
    checks.extend((!choices.is_empty()).then(|| Check::Enum(Box::new(Choices::new(choices)))));
    checks.extend(count("minProperties").map(Check::MinProperties));
    checks.extend(count("maxProperties").map(Check::MaxProperties));
    let names = |field: &str| Some(texts(schema, field)).filter(|names| !names.is_empty());
    checks.extend(names("required").map(Check::Required));
    checks.extend(names(LIST_KEYS).map(Check::Keys));
    checks
}

/// Keywords that add no constraint beyond the type.
fn is_unconstraining_keyword(field: &str) -> bool {
    matches!(field, "type" | "description" | "properties" | "items" | "additionalProperties" | "default" | "nullable")
}
