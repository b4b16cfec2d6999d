//! `'…'.format([…])`, and the named formats for `format.NAME().validate(…)`.

use std::fmt::Write;

use super::{list_of, no_overload, text_of};
use crate::functions::Outcome;
use crate::types::Type;
use crate::value::{Other, RunError, Value};
use crate::work::Work;
use kontiki_values::field::go_quote;
use kontiki_values::go::url::Url;
use kontiki_values::openapi::formats;
use kontiki_values::rules::names;

/// A named string format.
pub struct Format {
    pub name: &'static str,
    /// The function that returns the format.
    pub function: &'static str,
    /// The length of the regular expression from which costs are computed.
    pub pattern_length: u64,
    validate: fn(&str) -> Vec<String>,
}

impl std::fmt::Debug for Format {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

const fn format_of(function: &'static str, pattern_length: u64, validate: fn(&str) -> Vec<String>) -> Format {
    let (_, name) = function.split_at("format.".len());
    Format { name, function, pattern_length, validate }
}

fn error_unless(valid: bool, message: &str) -> Vec<String> {
    if valid { Vec::new() } else { vec![message.to_owned()] }
}

/// Prepares a `generateName` prefix for validation: its last character can be a dash.
fn prefix(text: &str) -> String {
    names::masked(text)
}

pub static FORMATS: [Format; 13] = [
    format_of("format.dns1123Label", 30, names::dns_label),
    format_of("format.dns1123Subdomain", 60, names::dns_subdomain),
    format_of("format.dns1035Label", 30, names::dns1035_label),
    format_of("format.qualifiedName", 60, names::qualified_name),
    format_of("format.dns1123LabelPrefix", 30, |text| names::dns_label(&prefix(text))),
    format_of("format.dns1123SubdomainPrefix", 60, |text| names::dns_subdomain(&prefix(text))),
    format_of("format.dns1035LabelPrefix", 30, |text| names::dns1035_label(&prefix(text))),
    format_of("format.labelValue", 40, names::label_value),
    format_of("format.uri", 1103, |text| Url::parse_request(text).err().into_iter().collect()),
    format_of("format.uuid", 57, |text| error_unless(formats::is_uuid(text), "does not match the UUID format")),
    format_of("format.byte", 84, |text| error_unless(formats::is_base64(text), "invalid base64")),
    format_of("format.date", 87, |text| error_unless(formats::is_date(text), "invalid date")),
    format_of("format.datetime", 87, |text| error_unless(formats::is_date_time(text), "invalid datetime")),
];

/// A placeholder for functions without arguments that return a format. Programs contain the format as a constant
/// instead of calling them.
pub fn constant<'d>(_: &mut Work, _: &[Value<'d>]) -> Outcome<'d> {
    no_overload()
}

pub fn find(name: &str) -> Option<&'static Format> {
    FORMATS.iter().find(|format| format.name == name)
}

pub fn named<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let found = find(text_of(&args[0])?);
    Ok(found.map_or(Value::Optional(None), |format| Value::some(Other::Format(format).into())))
}

pub fn validate<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let text = text_of(&args[1])?;
    let Value::Other(format) = &args[0] else { return no_overload() };
    let Other::Format(format) = &**format else { return no_overload() };
    let messages = (format.validate)(text);
    Ok(if messages.is_empty() {
        Value::Optional(None)
    } else {
        Value::some(Value::list(messages.into_iter().map(Value::text).collect()))
    })
}

/// A formatting clause such as `%.3f`.
#[derive(Debug, Clone, Copy)]
struct Clause {
    letter: char,
    precision: Option<usize>,
}

/// The maximum precision. Further decimal places would only be zeros.
const MAX_PRECISION: usize = 1000;
const DEFAULT_PRECISION: usize = 6;

/// Parses a format string for `count` arguments. Calls `text` with literal text, and `clause` with each clause and its
/// argument index. Returns the number of clauses. An error has the index of the argument at fault, if there is one.
fn for_each_clause(
    format: &str,
    count: usize,
    mut text: impl FnMut(&str),
    mut clause: impl FnMut(usize, Clause) -> Result<(), (Option<usize>, String)>,
) -> Result<usize, (Option<usize>, String)> {
    let mut rest = format;
    let mut next = 0;
    while let Some(at) = rest.find('%') {
        text(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('%') {
            text("%");
            rest = after;
            continue;
        }
        if next >= count {
            return Err((None, format!("index {next} out of range")));
        }
        let parse_error = |message: String| (None, format!("could not parse formatting clause: {message}"));
        let mut precision = None;
        if let Some(after) = rest.strip_prefix('.') {
            let digits = after.bytes().take_while(u8::is_ascii_digit).count();
            if digits == after.len() {
                let message = "error while parsing precision: could not find end of precision specifier";
                return Err(parse_error(message.to_owned()));
            }
            let places = after[..digits].parse::<usize>().map_err(|_| {
                let message = format!(
                    "error while parsing precision: error while converting precision to integer: strconv.Atoi: parsing \"{}\": invalid syntax",
                    &after[..digits]
                );
                parse_error(message)
            })?;
            precision = Some(places.min(MAX_PRECISION));
            rest = &after[digits..];
        }
        let Some(letter) = rest.chars().next() else { return Err((None, "unexpected end of string".to_owned())) };
        if !matches!(letter, 's' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o') {
            return Err(parse_error(format!("unrecognized formatting clause \"{letter}\"")));
        }
        rest = &rest[1..];
        clause(next, Clause { letter, precision })?;
        next += 1;
    }
    text(rest);
    Ok(next)
}

/// The error for a value that a clause can't format.
fn type_mismatch(letter: char, found: &str) -> String {
    let rule = match letter {
        'd' => "decimal clause can only be used on integers",
        'f' => "fixed-point clause can only be used on doubles",
        'e' => "scientific clause can only be used on doubles",
        'b' => "only integers and bools can be formatted as binary",
        'x' | 'X' => "only integers, byte buffers, and strings can be formatted as hex",
        'o' => "octal clause can only be used on integers",
        _ => {
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps"
        }
    };
    format!("error during formatting: {rule}, was given {found}")
}

/// Checks a constant format string against the types of its arguments. An error can refer to one of the arguments.
pub fn check<'t>(
    format: &str,
    count: usize,
    type_of: impl Fn(usize) -> &'t Type,
) -> Result<(), (Option<usize>, String)> {
    let used = for_each_clause(
        format,
        count,
        |_| {},
        |index, clause| {
            let ty = type_of(index);
            let fits = match clause.letter {
                _ if ty.is_dyn() => true,
                'd' | 'o' => matches!(ty, Type::Int | Type::Uint),
                'f' | 'e' => matches!(ty, Type::Double | Type::String),
                'b' => matches!(ty, Type::Int | Type::Uint | Type::Bool),
                'x' | 'X' => matches!(ty, Type::Int | Type::Uint | Type::String | Type::Bytes),
                _ => !matches!(ty, Type::Optional(_) | Type::Object(_) | Type::Made(_) | Type::Named(_)),
            };
            if fits { Ok(()) } else { Err((Some(index), type_mismatch(clause.letter, ty.name()))) }
        },
    )?;
    if count > used {
        return Err((None, format!("too many arguments supplied to string.format (expected {used}, got {count})")));
    }
    Ok(())
}

pub fn format<'d>(work: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let format = text_of(&args[0])?;
    let list = list_of(&args[1])?;
    let out = std::cell::RefCell::new(String::with_capacity(format.len() + 16));
    for_each_clause(
        format,
        list.len(),
        |text| out.borrow_mut().push_str(text),
        |index, clause| {
            let value = list.get(index).transpose().map_err(|error| (None, error.to_string()))?.unwrap_or(Value::Null);
            let text = format_argument(clause, &value, work).map_err(|message| (None, message))?;
            work.write(text.len()).map_err(|error| (None, error.to_string()))?;
            out.borrow_mut().push_str(&text);
            Ok(())
        },
    )
    .map_err(|(_, message)| RunError::new(message))?;
    Ok(Value::text(out.into_inner()))
}

fn format_argument(clause: Clause, value: &Value<'_>, work: &mut Work) -> Result<String, String> {
    let places = clause.precision.unwrap_or(DEFAULT_PRECISION);
    let number = match value {
        Value::Double(number) => Some(*number),
        Value::Text(text) => match &**text {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        },
        _ => None,
    };
    let hex = |bytes: &[u8]| {
        bytes.iter().fold(String::new(), |mut out, byte| {
            let _ = write!(out, "{byte:02x}");
            out
        })
    };
    let text = match (clause.letter, value) {
        ('d', Value::Int(value)) => value.to_string(),
        ('d', Value::Uint(value)) => value.to_string(),
        ('o', Value::Int(value)) => signed(*value, |magnitude| format!("{magnitude:o}")),
        ('o', Value::Uint(value)) => format!("{value:o}"),
        ('b', Value::Int(value)) => signed(*value, |magnitude| format!("{magnitude:b}")),
        ('b', Value::Uint(value)) => format!("{value:b}"),
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('x' | 'X', Value::Int(value)) => signed(*value, |magnitude| format!("{magnitude:x}")),
        ('x' | 'X', Value::Uint(value)) => format!("{value:x}"),
        ('x' | 'X', Value::Text(text)) => hex(text.as_bytes()),
        ('x' | 'X', Value::Bytes(bytes)) => hex(bytes),
        ('f' | 'e', _) => {
            let text = match number {
                Some(number) if number.is_nan() => "NaN".to_owned(),
                Some(number) if number.is_infinite() => if number > 0.0 { "∞" } else { "-∞" }.to_owned(),
                // Adding zero removes the sign of zero.
                Some(number) if clause.letter == 'f' => group_thousands(&format!("{:.places$}", number + 0.0)),
                Some(number) => scientific(number + 0.0, DEFAULT_PRECISION),
                None => return Err(type_mismatch(clause.letter, value.type_name())),
            };
            // cel-go passes the precision of `%e` on as a width.
            if clause.letter == 'e' { format!("{text:>places$}") } else { text }
        }
        ('s', Value::Other(_) | Value::Optional(_)) => return Err(type_mismatch('s', value.type_name())),
        ('s', _) => format_string(value, work).map_err(|error| error.to_string())?,
        _ => return Err(type_mismatch(clause.letter, value.type_name())),
    };
    Ok(if clause.letter == 'X' { text.to_uppercase() } else { text })
}

fn signed(value: i64, print: impl Fn(u64) -> String) -> String {
    format!("{}{}", if value < 0 { "-" } else { "" }, print(value.unsigned_abs()))
}

/// Adds commas between groups of thousands.
fn group_thousands(number: &str) -> String {
    let digits = number.find('.').unwrap_or(number.len());
    let begin = usize::from(number.starts_with('-'));
    let mut out = String::with_capacity(number.len() + 4);
    for (at, character) in number.char_indices() {
        if at > begin && at < digits && (digits - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(character);
    }
    out
}

/// Formats a number like `1.500000×10⁰³`.
fn scientific(number: f64, places: usize) -> String {
    let text = format!("{number:.places$e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(("", exponent), |rest| ("⁻", rest));
    const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];
    let exponent = format!("{exponent:0>2}");
    let exponent: String = exponent.bytes().map(|digit| SUPERSCRIPTS[usize::from(digit - b'0') % 10]).collect();
    format!("{digits}×10{sign}{exponent}")
}

/// Formats a value as `%s` does.
fn format_string(value: &Value<'_>, work: &mut Work) -> Result<String, RunError> {
    let text = match value {
        Value::List(list) => {
            let elements = list.iter().map(|element| format_nested(&element, work)).collect::<Result<Vec<_>, _>>()?;
            format!("[{}]", elements.join(", "))
        }
        Value::Map(map) => {
            let mut entries = Vec::new();
            for key in map.keys() {
                if let Some(value) = map.find(&key) {
                    entries.push((format_nested(&key, work)?, format_nested(&value?, work)?));
                }
            }
            entries.sort();
            let entries: Vec<String> = entries.into_iter().map(|(key, value)| format!("{key}:{value}")).collect();
            format!("{{{}}}", entries.join(", "))
        }
        Value::Bytes(bytes) if std::str::from_utf8(bytes).is_err() => {
            return Err(RunError::new("invalid UTF-8 in bytes, cannot convert to string"));
        }
        _ => value.to_string(),
    };
    work.write(text.len())?;
    Ok(text)
}

/// Formats a value inside a list or map.
fn format_nested(value: &Value<'_>, work: &mut Work) -> Result<String, RunError> {
    Ok(match value {
        Value::Text(text) => go_quote(text),
        Value::Bytes(_) => format!("b{}", go_quote(&format_string(value, work)?)),
        Value::Double(number) if number.is_finite() => format!("{number:.6}"),
        Value::Double(number) => format!("\"{}\"", kontiki_values::go::number::print_float(*number)),
        Value::Duration(_) => format!("duration(\"{value}\")"),
        Value::Timestamp(_) => format!("timestamp(\"{value}\")"),
        Value::Optional(_) | Value::Other(_) => {
            return Err(RunError::new(format!("no formatting function for {}", value.type_name())));
        }
        _ => format_string(value, work)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_and_have_small_exponents() {
        assert_eq!(group_thousands("-1234567.50"), "-1,234,567.50");
        assert_eq!(group_thousands("123.4567"), "123.4567");
        assert_eq!(scientific(0.00012, 2), "1.20×10⁻⁰⁴");
    }
}
