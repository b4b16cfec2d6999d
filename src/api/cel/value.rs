//! The run-time values of CEL expressions. They borrow, for the lifetime `'d`, from the JSON of the variables and from
//! the program's constants. JSON lists and maps are decoded lazily, when an element is accessed.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ipnet::IpNet;
use serde_json::Value as Json;

use super::authorizer::{Access, Authorizer, Decision};
use super::decl::{self, Decl, Equality, Form};
use super::library::format::Format;
use super::library::time::in_unit;
use super::moment::{Moment, SECOND};
use super::types::{self, Type};
use super::work::Work;
use kontiki_values::go::number;
use kontiki_values::go::url::Url;
use kontiki_values::openapi::formats;
use kontiki_values::quantity::Quantity;

type Object = serde_json::Map<String, Json>;

/// The reason why an evaluation failed.
#[derive(Debug, Clone, PartialEq)]
pub enum RunError {
    /// The cost exceeded the limit for a single run.
    CostLimit,
    /// The cost exceeded the caller's remaining budget.
    OutOfBudget,
    Failed(Arc<str>),
}

impl RunError {
    pub fn new(message: impl Into<Arc<str>>) -> RunError {
        RunError::Failed(message.into())
    }

    pub fn no_such_overload() -> RunError {
        RunError::new("no such overload")
    }
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RunError::CostLimit => "operation cancelled: actual cost limit exceeded",
            RunError::OutOfBudget => {
                "validation failed due to running out of cost budget, no further validation rules will be run"
            }
            RunError::Failed(message) => message,
        })
    }
}

impl std::error::Error for RunError {}

#[derive(Debug, Clone)]
pub enum Value<'d> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Text<'d>),
    Bytes(Arc<[u8]>),
    /// A duration in nanoseconds.
    Duration(i64),
    Timestamp(Moment),
    List(List<'d>),
    Map(Map<'d>),
    /// The name of a type.
    Type(Text<'d>),
    Optional(Option<Arc<Value<'d>>>),
    /// A value of a library type, or an object that the expression created.
    Other(Arc<Other<'d>>),
    /// A string literal that is used as a regular expression.
    Pattern(&'d Pattern),
    /// The JSON of a variable, which is decoded as its declared type.
    Raw(&'d Json),
    /// An error that `&&`, `||` or a macro based on them can still override.
    Error(RunError),
}

#[derive(Clone)]
pub enum Text<'d> {
    Borrowed(&'d str),
    Owned(Arc<str>),
}

#[derive(Debug)]
pub struct Pattern {
    pub text: Box<str>,
}

#[derive(Debug, Clone)]
pub enum List<'d> {
    /// An array in a variable, with the declaration of the array if it has a schema.
    Json(&'d Vec<Json>, Option<&'d Decl>),
    /// A constant of the program.
    Borrowed(&'d Vec<Value<'d>>),
    Owned(Arc<Vec<Value<'d>>>),
    /// A set or list of type map that was merged with another list.
    Joined(Arc<Vec<Value<'d>>>, &'d Decl),
}

pub type Entries<'d> = BTreeMap<Key<'d>, Value<'d>>;

#[derive(Debug, Clone)]
pub enum Map<'d> {
    Json(&'d Object, Option<&'d Decl>),
    Borrowed(&'d Entries<'d>),
    Owned(Arc<Entries<'d>>),
}

#[derive(Debug, Clone)]
pub enum Key<'d> {
    Bool(bool),
    Int(i64),
    Uint(u64),
    Text(Text<'d>),
}

/// The values of library types. In authorization checks, `of` is the authorizer that will be asked.
#[derive(Debug)]
pub enum Other<'d> {
    Quantity(Quantity),
    Url(Url),
    Ip(IpAddr),
    Cidr(IpNet),
    Semver(semver::Version),
    Format(&'static Format),
    /// `account`: the service account that is checked instead of the user.
    Authorizer {
        of: &'d dyn Authorizer,
        account: Option<(String, String)>,
    },
    PathCheck {
        of: &'d dyn Authorizer,
        access: Access,
    },
    GroupCheck {
        of: &'d dyn Authorizer,
        access: Access,
    },
    ResourceCheck {
        of: &'d dyn Authorizer,
        access: Access,
    },
    Decision(Decision),
    /// An object such as `Object{spec: …}` or `JSONPatch{…}`.
    Made(Arc<str>, Entries<'d>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Borrowed(text) => text,
            Text::Owned(text) => text,
        }
    }
}

impl fmt::Debug for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        str::fmt(self, f)
    }
}

impl Key<'_> {
    /// Orders booleans before numbers before strings. Signed and unsigned numbers of equal value are the same key.
    fn sort_key(&self) -> (u8, i128, &str) {
        match self {
            Key::Bool(value) => (0, i128::from(*value), ""),
            Key::Int(value) => (1, i128::from(*value), ""),
            Key::Uint(value) => (1, i128::from(*value), ""),
            Key::Text(text) => (2, 0, text),
        }
    }
}

impl Ord for Key<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Key::Text(a), Key::Text(b)) => (**a).cmp(&**b),
            _ => self.sort_key().cmp(&other.sort_key()),
        }
    }
}

impl PartialOrd for Key<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key<'_> {}

impl<'d> Key<'d> {
    /// Returns `None` if the value can't be a key. Floats without a fraction match integer keys.
    pub fn of(value: &Value<'d>) -> Option<Key<'d>> {
        Some(match value {
            Value::Bool(value) => Key::Bool(*value),
            Value::Int(value) => Key::Int(*value),
            Value::Uint(value) => Key::Uint(*value),
            Value::Text(text) => Key::Text(text.clone()),
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 9e18 => Key::Int(*value as i64),
            _ => return None,
        })
    }

    pub fn value(&self) -> Value<'d> {
        match self {
            Key::Bool(value) => Value::Bool(*value),
            Key::Int(value) => Value::Int(*value),
            Key::Uint(value) => Value::Uint(*value),
            Key::Text(text) => Value::Text(text.clone()),
        }
    }
}

impl<'d> Value<'d> {
    /// Creates the value of a variable. A program decodes it as the type that its scope declares.
    pub fn json(value: &'d Json) -> Value<'d> {
        Value::Raw(value)
    }

    pub fn null() -> Value<'d> {
        Value::Null
    }

    /// Creates the variable `authorizer`.
    pub fn authorizer(of: &'d dyn Authorizer) -> Value<'d> {
        Other::Authorizer { of, account: None }.into()
    }

    /// Creates the variable `authorizer.requestResource`.
    pub fn resource_check(of: &'d dyn Authorizer, access: Access) -> Value<'d> {
        Other::ResourceCheck { of, access }.into()
    }

    pub fn text(text: impl Into<Arc<str>>) -> Value<'d> {
        Value::Text(Text::Owned(text.into()))
    }

    pub fn list(values: Vec<Value<'d>>) -> Value<'d> {
        Value::List(List::Owned(Arc::new(values)))
    }

    pub fn some(value: Value<'d>) -> Value<'d> {
        Value::Optional(Some(Arc::new(value)))
    }

    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Value::Bool(value) => Some(*value),
            Value::Raw(json) => json.as_bool(),
            _ => None,
        }
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Value::Text(text) => Some(text),
            Value::Raw(json) => json.as_str(),
            _ => None,
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self, Value::Null | Value::Raw(Json::Null))
    }

    /// Borrows a constant of a program.
    pub fn lend(value: &'d Value<'static>) -> Value<'d> {
        match value {
            Value::Text(text) => Value::Text(Text::Borrowed(text)),
            Value::List(List::Owned(list)) => Value::List(List::Borrowed(list)),
            Value::Map(Map::Owned(map)) => Value::Map(Map::Borrowed(map)),
            other => other.clone(),
        }
    }

    /// Decodes JSON as its declared type, if there is one.
    pub fn read(json: &'d Json, decl: Option<&'d Decl>) -> Result<Value<'d>, RunError> {
        let Some(decl) = decl else { return Ok(Value::plain(json)) };
        let expected = |what: &str| RunError::new(format!("invalid data, expected {what}"));
        let text = |read: fn(&str) -> Option<Value<'d>>, name: &str| {
            let text = json.as_str().ok_or_else(|| expected("string"))?;
            read(text).ok_or_else(|| RunError::new(format!("Invalid {name} {text}")))
        };
        Ok(match (&decl.form, json) {
            (Form::Plain, _) => Value::plain(json),
            (_, Json::Null) if decl.nullable => Value::Null,
            (_, Json::Null) => return Err(RunError::new("invalid data, got null for schema with nullable=false")),
            (Form::Object(_) | Form::Map(_), Json::Object(map)) => Value::Map(Map::Json(map, Some(decl))),
            (Form::List(..), Json::Array(list)) => Value::List(List::Json(list, Some(decl))),
            (Form::Text | Form::IntOrString, Json::String(text)) => Value::Text(Text::Borrowed(text)),
            (Form::Int | Form::IntOrString, Json::Number(number)) => {
                Value::Int(number.as_i64().ok_or_else(|| expected("int, got float64"))?)
            }
            (Form::Double, Json::Number(number)) => Value::Double(number.as_f64().unwrap_or(f64::NAN)),
            (Form::Bool, Json::Bool(value)) => Value::Bool(*value),
            (Form::Base64, _) => text(
                |text| Some(Value::Bytes(kontiki_values::codec::base64::decode(text).ok()?.into())),
                "byte formatted string",
            )?,
            (Form::Duration, _) => text(|text| Some(Value::Duration(formats::duration(text)?)), "duration")?,
            (Form::DateTime, _) => {
                text(|text| Some(Value::Timestamp(Moment::parse(text)?)), "date-time formatted string")?
            }
            (Form::Date, _) => text(
                |text| Some(Value::Timestamp(Moment::parse(&format!("{text}T00:00:00Z"))?)),
                "date formatted string",
            )?,
            (Form::Object(_) | Form::Map(_), _) => {
                return Err(expected("a map for the provided schema with type=object"));
            }
            (Form::List(..), _) => return Err(expected("an array for the provided schema with type=array")),
            (Form::Text, _) => return Err(expected("string")),
            (Form::Int, _) => return Err(expected("int")),
            (Form::Double, _) => return Err(expected("float")),
            (Form::Bool, _) => return Err(expected("bool")),
            (Form::IntOrString, _) => return Err(expected("XIntOrString value to be either a string or integer")),
        })
    }

    /// Converts JSON that has no declared type.
    pub fn plain(json: &'d Json) -> Value<'d> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(value) => Value::Bool(*value),
            Json::Number(number) => match number.as_i64() {
                Some(value) => Value::Int(value),
                None => Value::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            Json::String(text) => Value::Text(Text::Borrowed(text)),
            Json::Array(list) => Value::List(List::Json(list, None)),
            Json::Object(map) => Value::Map(Map::Json(map, None)),
        }
    }

    /// The name of the value's type.
    pub fn type_name(&self) -> &str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::Text(_) | Value::Pattern(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::List(_) => "list",
            Value::Map(_) => "map",
            Value::Type(_) => "type",
            Value::Optional(_) => "optional_type",
            Value::Raw(_) | Value::Error(_) => "error",
            Value::Other(other) => match &**other {
                Other::Quantity(_) => library_type_name(&types::QUANTITY),
                Other::Url(_) => library_type_name(&types::URL),
                Other::Ip(_) => library_type_name(&types::IP),
                Other::Cidr(_) => library_type_name(&types::CIDR),
                Other::Semver(_) => library_type_name(&types::SEMVER),
                Other::Format(_) => library_type_name(&types::FORMAT),
                Other::Authorizer { .. } => library_type_name(&types::AUTHORIZER),
                Other::PathCheck { .. } => library_type_name(&types::PATH_CHECK),
                Other::GroupCheck { .. } => library_type_name(&types::GROUP_CHECK),
                Other::ResourceCheck { .. } => library_type_name(&types::RESOURCE_CHECK),
                Other::Decision(_) => library_type_name(&types::DECISION),
                Other::Made(name, _) => name,
            },
        }
    }

    /// The size that costs are based on: characters, bytes, elements or entries. 1 for all other values.
    pub fn size(&self) -> u64 {
        let bytes = |bits: u8| u64::from(bits.div_ceil(8));
        match self {
            Value::Text(text) => text.chars().count() as u64,
            Value::Pattern(pattern) => pattern.text.chars().count() as u64,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            Value::Optional(Some(value)) => value.size(),
            Value::Other(other) => match &**other {
                Other::Ip(IpAddr::V4(_)) => 4,
                Other::Ip(IpAddr::V6(_)) => 16,
                Other::Cidr(net) => bytes(net.prefix_len()),
                _ => 1,
            },
            _ => 1,
        }
    }

    /// The length of a string or of bytes. 0 for all other values.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Value::Text(text) => text.len(),
            Value::Bytes(bytes) => bytes.len(),
            _ => 0,
        }
    }

    /// Converts the value to JSON.
    ///
    /// # Errors
    /// If the value has no JSON representation, or would be much larger than any object.
    pub fn to_json(&self) -> Result<Json, RunError> {
        self.to_json_counted(&mut Work::default())
    }

    fn to_json_counted(&self, work: &mut Work) -> Result<Json, RunError> {
        work.copy(1)?;
        work.write(self.bytes())?;
        Ok(match self {
            Value::Null | Value::Optional(None) => Json::Null,
            Value::Bool(value) => (*value).into(),
            Value::Int(value) => (*value).into(),
            Value::Uint(value) => (*value).into(),
            Value::Double(value) => (*value).into(),
            Value::Text(text) => (**text).into(),
            Value::Pattern(pattern) => (*pattern.text).into(),
            Value::Bytes(bytes) => BASE64_STANDARD.encode(bytes).into(),
            Value::Duration(_) | Value::Timestamp(_) => self.to_string().into(),
            Value::List(List::Json(list, _)) => {
                list.iter().try_for_each(|json| count_copy(json, work))?;
                Json::Array((*list).clone())
            }
            Value::Map(Map::Json(map, _)) => {
                count_object_copy(map, work)?;
                Json::Object((*map).clone())
            }
            Value::List(list) => {
                list.iter().map(|value| value.to_json_counted(work)).collect::<Result<_, _>>().map(Json::Array)?
            }
            Value::Map(Map::Borrowed(entries)) => json_object(entries, work)?,
            Value::Map(Map::Owned(entries)) => json_object(entries, work)?,
            Value::Optional(Some(value)) => value.to_json_counted(work)?,
            Value::Raw(json) => (*json).clone(),
            Value::Other(other) => match &**other {
                Other::Made(_, entries) => json_object(entries, work)?,
                Other::Quantity(quantity) => quantity.to_string().into(),
                _ => return Err(RunError::new(format!("type conversion error from '{}' to JSON", self.type_name()))),
            },
            Value::Type(_) => return Err(RunError::new("type conversion error from 'type' to JSON")),
            Value::Error(error) => return Err(error.clone()),
        })
    }
}

fn json_object(entries: &Entries<'_>, work: &mut Work) -> Result<Json, RunError> {
    work.copy(ELEMENTS_PER_OBJECT)?;
    let entry = |(key, value): (&Key<'_>, &Value<'_>)| match key {
        Key::Text(name) => {
            work.write(name.len())?;
            Ok((name.to_string(), value.to_json_counted(work)?))
        }
        _ => {
            let key = key.value();
            Err(RunError::new(format!("map key {key} is of type {}, not string", key.type_name())))
        }
    };
    entries.iter().map(entry).collect::<Result<Object, _>>().map(Json::Object)
}

/// A JSON object takes the memory of about this many elements, however few fields it has.
const ELEMENTS_PER_OBJECT: usize = 16;

/// Counts the steps for copying a JSON value.
fn count_copy(json: &Json, work: &mut Work) -> Result<(), RunError> {
    work.copy(1)?;
    match json {
        Json::String(text) => work.write(text.len()),
        Json::Array(list) => list.iter().try_for_each(|json| count_copy(json, work)),
        Json::Object(map) => count_object_copy(map, work),
        _ => Ok(()),
    }
}

fn count_object_copy(map: &Object, work: &mut Work) -> Result<(), RunError> {
    work.copy(ELEMENTS_PER_OBJECT)?;
    map.iter().try_for_each(|(key, json)| work.write(key.len()).and_then(|()| count_copy(json, work)))
}

fn library_type_name(of: &Type) -> &'static str {
    match of {
        Type::Named(name) => name,
        _ => "",
    }
}

impl<'d> From<Other<'d>> for Value<'d> {
    fn from(other: Other<'d>) -> Value<'d> {
        Value::Other(Arc::new(other))
    }
}

/// Prints the value as in error messages.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Null => f.write_str("null"),
            Value::Bool(value) => value.fmt(f),
            Value::Int(value) => value.fmt(f),
            Value::Uint(value) => value.fmt(f),
            Value::Double(value) => f.write_str(&number::print_float(*value)),
            Value::Text(text) | Value::Type(text) => f.write_str(text),
            Value::Bytes(bytes) => f.write_str(&String::from_utf8_lossy(bytes)),
            Value::Duration(nanos) => write!(f, "{}s", number::print_decimal(in_unit(*nanos, SECOND))),
            Value::Timestamp(moment) => moment.fmt(f),
            Value::Error(error) => error.fmt(f),
            _ => match self.to_json() {
                Ok(json) => json.fmt(f),
                Err(_) => f.write_str(self.type_name()),
            },
        }
    }
}

impl<'d> List<'d> {
    pub fn len(&self) -> usize {
        match self {
            List::Json(list, _) => list.len(),
            List::Borrowed(list) => list.len(),
            List::Owned(list) | List::Joined(list, _) => list.len(),
        }
    }

    pub fn get(&self, index: usize) -> Option<Result<Value<'d>, RunError>> {
        match self {
            List::Json(list, decl) => {
                Some(Value::read(list.get(index)?, decl.and_then(|decl| decl.items()).map(|of| &**of)))
            }
            List::Borrowed(list) => list.get(index).cloned().map(Ok),
            List::Owned(list) | List::Joined(list, _) => list.get(index).cloned().map(Ok),
        }
    }

    /// Returns all elements. Elements that can't be decoded are returned as errors.
    pub fn values(&self) -> Vec<Value<'d>> {
        self.iter().collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = Value<'d>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index)).map(|value| value.unwrap_or_else(Value::Error))
    }

    pub fn equality(&self) -> &Equality {
        match self {
            List::Json(_, Some(decl)) | List::Joined(_, decl) => match &decl.form {
                Form::List(_, equality) => equality,
                _ => &Equality::Ordered,
            },
            _ => &Equality::Ordered,
        }
    }

    /// Creates a list with these elements that is compared in the same way as this list.
    pub fn with(&self, elements: Vec<Value<'d>>) -> Value<'d> {
        let elements = Arc::new(elements);
        Value::List(match self {
            List::Json(_, Some(decl)) | List::Joined(_, decl) => List::Joined(elements, decl),
            _ => List::Owned(elements),
        })
    }
}

/// The identity of an element in a list of type map, derived from its keys.
pub fn identity(element: &Value<'_>, keys: &[Box<str>]) -> String {
    let Value::Map(map) = element else { return element.to_string() };
    let part = |key: &str| match map {
        Map::Json(map, _) => map.get(key).map(Json::to_string),
        _ => map.get(key).and_then(Result::ok).and_then(|value| value.to_json().ok()).map(|json| json.to_string()),
    };
    keys.iter().map(|key| part(key).unwrap_or_default()).collect::<Vec<_>>().join("\0")
}

impl<'d> Map<'d> {
    pub fn len(&self) -> usize {
        match self {
            Map::Json(map, _) => map.len(),
            Map::Borrowed(map) => map.len(),
            Map::Owned(map) => map.len(),
        }
    }

    /// Returns the value of a field, or of a string key.
    pub fn get(&self, name: &str) -> Option<Result<Value<'d>, RunError>> {
        let (map, decl) = match self {
            Map::Json(map, Some(decl)) => (*map, *decl),
            Map::Json(map, None) => return map.get(name).map(|json| Ok(Value::plain(json))),
            Map::Borrowed(entries) => return entries.get(&Key::Text(Text::Borrowed(name))).cloned().map(Ok),
            Map::Owned(entries) => return entries.get(&Key::Text(Text::Borrowed(name))).cloned().map(Ok),
        };
        match &decl.form {
            Form::Object(object) => {
                // Null fields of an object are treated as absent.
                let json = map.get(&*decl::unescape(name)).filter(|json| !json.is_null())?;
                Some(Value::read(json, Some(object.field(name)?)))
            }
            Form::Map(of) => Some(Value::read(map.get(name)?, Some(of))),
            _ => None,
        }
    }

    /// Looks up a key of any type. Returns `None` if it is absent, and an error if its value can't be decoded.
    pub fn find(&self, key: &Value<'d>) -> Option<Result<Value<'d>, RunError>> {
        match (self, key) {
            (_, Value::Text(name)) => self.get(name),
            (Map::Borrowed(entries), key) => entries.get(&Key::of(key)?).cloned().map(Ok),
            (Map::Owned(entries), key) => entries.get(&Key::of(key)?).cloned().map(Ok),
            (Map::Json(..), _) => None,
        }
    }

    /// Returns the keys. For an object with a schema, these are the escaped names of the declared fields that it has.
    pub fn keys(&self) -> Vec<Value<'d>> {
        match self {
            Map::Json(map, decl) => {
                let object = decl.and_then(|decl| match &decl.form {
                    Form::Object(object) => Some(object),
                    _ => None,
                });
                let key = |key: &'d String| match object {
                    None => Some(Value::Text(Text::Borrowed(key))),
                    Some(object) => {
                        let name = decl::escape(key)?;
                        object.field(&name)?;
                        Some(match name {
                            std::borrow::Cow::Borrowed(name) => Value::Text(Text::Borrowed(name)),
                            std::borrow::Cow::Owned(name) => Value::text(name),
                        })
                    }
                };
                map.keys().filter_map(key).collect()
            }
            Map::Borrowed(entries) => entries.keys().map(Key::value).collect(),
            Map::Owned(entries) => entries.keys().map(Key::value).collect(),
        }
    }
}
