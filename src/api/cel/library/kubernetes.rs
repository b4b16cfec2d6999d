//! The Kubernetes libraries for URLs, quantities, semantic versions and authorization (`k8s.io/apiserver/pkg/cel/library`).
//! [`crate::functions`] has the CEL name and the signatures of each function. `args[0]` is the target of a method.

use std::cmp::Ordering;
use std::sync::Arc;

use semver::Version;

use super::{failed, int_of, no_overload, text_of};
use crate::authorizer::{Access, Decision};
use crate::functions::Outcome;
use crate::value::{Entries, Key, Map, Other, RunError, Text, Value};
use crate::work::Work;
use kontiki_values::go::url::Url;
use kontiki_values::quantity::{Format, Quantity};
use kontiki_values::rules::names;

fn library_value<'a, 'd>(value: &'a Value<'d>) -> Result<&'a Other<'d>, RunError> {
    match value {
        Value::Other(library_value) => Ok(library_value),
        _ => Err(RunError::no_such_overload()),
    }
}

pub fn to_url<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let text = text_of(&args[0])?;
    // The first parser decides what is valid, and the second one separates the fragment.
    match Url::parse_request(text).and_then(|_| Url::parse(text)) {
        Ok(url) => Ok(Other::Url(url).into()),
        Err(message) => failed(format!("URL parse error during conversion from string: {message}")),
    }
}

pub fn is_url<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(Url::parse_request(text_of(&args[0])?).is_ok()))
}

pub fn url_part<'d>(args: &[Value<'d>], part: fn(&Url) -> &str) -> Outcome<'d> {
    match library_value(&args[0])? {
        Other::Url(url) => Ok(Value::text(part(url))),
        _ => no_overload(),
    }
}

pub fn url_query<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let Other::Url(url) = library_value(&args[0])? else { return no_overload() };
    let mut values = std::collections::BTreeMap::<String, Vec<Value<'d>>>::new();
    for (key, value) in url.parameters() {
        values.entry(key).or_default().push(Value::text(value));
    }
    let entry = |(key, values): (String, _)| (Key::Text(Text::Owned(key.into())), Value::list(values));
    let entries: Entries<'d> = values.into_iter().map(entry).collect();
    Ok(Value::Map(Map::Owned(Arc::new(entries))))
}

fn quantity(value: &Value<'_>) -> Result<Quantity, RunError> {
    match library_value(value)? {
        Other::Quantity(quantity) => Ok(*quantity),
        _ => Err(RunError::no_such_overload()),
    }
}

pub fn to_quantity<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    match Quantity::parse(text_of(&args[0])?) {
        Ok(quantity) => Ok(Other::Quantity(quantity).into()),
        Err(error) => failed(error.to_string()),
    }
}

pub fn is_quantity<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(Quantity::parse(text_of(&args[0])?).is_ok()))
}

pub fn quantity_sign<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Int(quantity(&args[0])?.signum().into()))
}

pub fn quantity_is_integer<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(quantity(&args[0])?.as_integer().is_some()))
}

pub fn quantity_as_integer<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    quantity(&args[0])?
        .as_integer()
        .map_or_else(|| failed("cannot convert value to integer"), |value| Ok(Value::Int(value)))
}

pub fn quantity_as_float<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Double(quantity(&args[0])?.as_float()))
}

/// Returns a quantity, or the integer that can be used in its place.
fn summand(value: &Value<'_>) -> Result<Quantity, RunError> {
    quantity(value).or_else(|_| Ok(Quantity::new(int_of(value)?, Format::DecimalSi)))
}

pub fn quantity_add<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Other::Quantity(quantity(&args[0])? + summand(&args[1])?).into())
}

pub fn quantity_subtract<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Other::Quantity(quantity(&args[0])? - summand(&args[1])?).into())
}

fn order(args: &[Value<'_>]) -> Result<Ordering, RunError> {
    match (library_value(&args[0])?, library_value(&args[1])?) {
        (Other::Quantity(a), Other::Quantity(b)) => Ok(a.cmp(b)),
        // Build metadata is ignored.
        (Other::Semver(a), Other::Semver(b)) => Ok(a.cmp_precedence(b)),
        _ => Err(RunError::no_such_overload()),
    }
}

pub fn is_greater<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(order(args)? == Ordering::Greater))
}

pub fn is_less<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(order(args)? == Ordering::Less))
}

pub fn compare<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Int(order(args)? as i64))
}

/// Parses the arguments of `semver(text)` or `semver(text, normalize)`.
fn parse_version(args: &[Value<'_>]) -> Result<Version, RunError> {
    let text = text_of(&args[0])?;
    let parsed = match args.get(1) {
        Some(Value::Bool(true)) => Version::parse(&normalize(text).map_err(RunError::new)?),
        _ => Version::parse(text),
    };
    let version = parsed.map_err(|error| RunError::new(error.to_string()))?;
    // Upstream holds the numbers of a pre-release in 64 bits.
    let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if let Some(part) = version.pre.split('.').filter(is_number).find(|part| part.parse::<u64>().is_err()) {
        return failed(format!("strconv.ParseUint: parsing \"{part}\": value out of range"));
    }
    Ok(version)
}

/// Normalizes a version: removes a leading `v` and leading zeros, and adds missing components.
fn normalize(text: &str) -> Result<String, String> {
    let text = text.strip_prefix('v').unwrap_or(text);
    let mut parts: Vec<String> = text.splitn(3, '.').map(str::to_owned).collect();
    for part in parts.iter_mut().filter(|part| part.len() > 1) {
        let stripped = part.trim_start_matches('0');
        let missing = if stripped.starts_with(|c: char| c.is_ascii_digit()) { "" } else { "0" };
        *part = format!("{missing}{stripped}");
    }
    if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
        return Err("short version cannot contain PreRelease/Build meta data".to_owned());
    }
    parts.resize(3, "0".to_owned());
    Ok(parts.join("."))
}

pub fn to_semver<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Other::Semver(parse_version(args)?).into())
}

pub fn is_semver<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    text_of(&args[0])?;
    Ok(Value::Bool(parse_version(args).is_ok()))
}

pub fn version_part<'d>(args: &[Value<'d>], part: fn(&Version) -> u64) -> Outcome<'d> {
    match library_value(&args[0])? {
        Other::Semver(version) => Ok(Value::Int(part(version) as i64)),
        _ => no_overload(),
    }
}

/// Escapes a name for use in a JSON pointer.
pub fn escape_key<'d>(work: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let text = text_of(&args[0])?;
    work.write(text.len())?;
    Ok(Value::text(text.replace('~', "~0").replace('/', "~1")))
}

/// `authorizer.path(path)`: starts building a check for a non-resource URL.
pub fn check_path<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let (Other::Authorizer { of, account }, path) = (library_value(&args[0])?, text_of(&args[1])?) else {
        return no_overload();
    };
    if path.trim().is_empty() {
        return failed("path must not be empty");
    }
    let access = Access { path: Some(path.to_owned()), service_account: account.clone(), ..Access::default() };
    Ok(Other::PathCheck { of: *of, access }.into())
}

/// `authorizer.group(group)`: starts building a check for a resource.
pub fn check_group<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let Other::Authorizer { of, account } = library_value(&args[0])? else { return no_overload() };
    let group = text_of(&args[1])?.to_owned();
    let access = Access { group, service_account: account.clone(), ..Access::default() };
    Ok(Other::GroupCheck { of: *of, access }.into())
}

pub fn service_account<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let Other::Authorizer { of, .. } = library_value(&args[0])? else { return no_overload() };
    let namespace = text_of(&args[1])?;
    let name = text_of(&args[2])?;
    if !names::dns_subdomain(name).is_empty() {
        return failed("Invalid service account name");
    }
    if !names::dns_label(namespace).is_empty() {
        return failed("Invalid service account namespace");
    }
    Ok(Other::Authorizer { of: *of, account: Some((namespace.to_owned(), name.to_owned())) }.into())
}

pub fn check_resource<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let (Other::GroupCheck { of, access }, resource) = (library_value(&args[0])?, text_of(&args[1])?) else {
        return no_overload();
    };
    if resource.trim().is_empty() {
        return failed("resource must not be empty");
    }
    Ok(Other::ResourceCheck { of: *of, access: Access { resource: resource.to_owned(), ..access.clone() } }.into())
}

/// Returns a copy of a resource check in which `set` has stored the argument, as for `.namespace('default')`.
pub fn refine_check<'d>(args: &[Value<'d>], set: fn(&mut Access, String)) -> Outcome<'d> {
    let Other::ResourceCheck { of, access } = library_value(&args[0])? else { return no_overload() };
    let mut access = access.clone();
    set(&mut access, text_of(&args[1])?.to_owned());
    Ok(Other::ResourceCheck { of: *of, access }.into())
}

/// `.check(verb)`: asks the authorizer.
pub fn check<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    match library_value(&args[0])? {
        Other::PathCheck { of, access } | Other::ResourceCheck { of, access } => {
            let access = Access { verb: text_of(&args[1])?.to_owned(), ..access.clone() };
            Ok(Other::Decision(of.check(&access)).into())
        }
        _ => no_overload(),
    }
}

pub fn decision<'a>(args: &'a [Value<'_>]) -> Result<&'a Decision, RunError> {
    match library_value(&args[0])? {
        Other::Decision(decision) => Ok(decision),
        _ => Err(RunError::no_such_overload()),
    }
}
