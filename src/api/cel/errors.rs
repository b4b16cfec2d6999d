//! Compile errors of expressions, with the messages of cel-go and kube-apiserver.

use std::fmt;

use cel::parser::Parser;
use kontiki_values::go_regex;

use super::Output;
use super::syntax::MAX_NESTING;

/// The text that introduces the errors of an expression.
pub const COMPILATION_FAILED: &str = "compilation failed: ";
/// The maximum number of errors that are reported for an expression.
const MAX_ERRORS: usize = 100;
/// The maximum length of a source line in an error message, in bytes. Longer lines are omitted.
const MAX_SNIPPET_BYTES: usize = 16_384;
/// The maximum estimated depth of malformed expressions that are passed to the parser for error messages.
pub const MAX_MALFORMED_DEPTH: usize = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// An offset in bytes.
    Offset(u32),
    /// Line and column in characters, starting with 1.
    At(usize, usize),
}

/// The errors of an expression.
#[derive(Debug, Default)]
pub struct Failures {
    /// The errors and their positions. Errors about the whole expression have no position.
    reported: Vec<(Option<Position>, String)>,
    /// The number of errors beyond [`MAX_ERRORS`].
    omitted: usize,
    /// See [`Problem::is_own_limit`].
    pub(crate) is_own_limit: bool,
}

impl Failures {
    pub fn one(at: Option<Position>, message: impl Into<String>) -> Failures {
        Failures { reported: vec![(at, message.into())], ..Failures::default() }
    }

    pub fn add(&mut self, offset: u32, message: String) {
        if self.reported.len() < MAX_ERRORS {
            self.reported.push((Some(Position::Offset(offset)), message));
        } else {
            self.omitted += 1;
        }
    }

    /// Returns the errors sorted by position, or `None` if there are no errors.
    pub fn sorted(mut self) -> Option<Failures> {
        self.reported.sort_by_key(|(position, _)| match position {
            Some(Position::Offset(offset)) => *offset,
            _ => 0,
        });
        (!self.reported.is_empty()).then_some(self)
    }
}

/// The reason why an expression is rejected. The message is formatted on demand, because it can be much longer than the
/// expression.
#[derive(Debug)]
pub enum Problem<'e> {
    /// The result has the wrong type.
    Output(String),
    /// A constant part of the expression fails, such as `int('x')`.
    Instantiation(String),
    Compilation {
        expression: &'e str,
        output: Output,
        errors: Failures,
    },
}

impl Problem<'_> {
    /// Whether the cause is a limit that kube-apiserver doesn't have. An imported object can contain such an expression.
    #[doc(hidden)]
    pub fn is_own_limit(&self) -> bool {
        match self {
            Problem::Output(_) => false,
            Problem::Instantiation(message) => go_regex::reports_limit(message),
            Problem::Compilation { errors, .. } => errors.is_own_limit,
        }
    }
}

impl fmt::Display for Problem<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (expression, output, errors) = match self {
            Problem::Output(text) | Problem::Instantiation(text) => return f.write_str(text),
            Problem::Compilation { expression, output, errors } => (expression, output, errors),
        };
        f.write_str(if *output == Output::RuleMessage { "messageExpression " } else { "" })?;
        f.write_str(COMPILATION_FAILED)?;
        for (i, (at, message)) in errors.reported.iter().enumerate() {
            f.write_str(if i == 0 { "" } else { "\n" })?;
            f.write_str(&format_with_snippet(expression, *at, message))?;
        }
        match errors.omitted {
            0 => Ok(()),
            more => write!(f, "\n{more} more errors were truncated"),
        }
    }
}

impl From<Problem<'_>> for String {
    fn from(problem: Problem<'_>) -> String {
        problem.to_string()
    }
}

/// Converts an offset in bytes to a line and column.
fn line_and_column(expression: &str, offset: usize) -> (usize, usize) {
    let before = expression.get(..offset).unwrap_or(expression);
    let line = before.rfind('\n').map_or(0, |end| end + 1);
    (1 + before.bytes().filter(|b| *b == b'\n').count(), 1 + before[line..].chars().count())
}

/// Formats an error with its source line and a pointer to the column.
fn format_with_snippet(expression: &str, at: Option<Position>, message: &str) -> String {
    let (line, column) = match at {
        None => return format!("ERROR: <input>:-1:0: {message}"),
        Some(Position::At(line, column)) => (line, column),
        Some(Position::Offset(offset)) => line_and_column(expression, offset as usize),
    };
    let mut text = format!("ERROR: <input>:{line}:{column}: {message}");
    let snippet = expression.split('\n').nth(line - 1);
    if let Some(snippet) = snippet.filter(|snippet| !snippet.is_empty() && snippet.len() <= MAX_SNIPPET_BYTES) {
        // cel-go uses full-width markers below non-ASCII characters.
        let marker = |c: Option<char>, narrow, wide| if c.is_some_and(|c| !c.is_ascii()) { wide } else { narrow };
        let mut line = snippet.chars();
        let before = line.by_ref().take(column.saturating_sub(1)).map(|c| marker(Some(c), '.', '\u{ff0e}'));
        let before: String = before.collect();
        text.push_str(&format!("\n | {}\n | {before}", snippet.replace('\t', " ")));
        text.push(marker(line.next(), '^', '\u{ff3e}'));
    }
    text
}

/// An upper bound for the recursion depth of the parser on a malformed expression. Each level needs an opening token,
/// and every operator except `in` consists of punctuation.
pub fn malformed_depth(expression: &str) -> usize {
    let punctuation = expression.bytes().filter(|b| b.is_ascii_punctuation() && *b != b'_').count();
    punctuation + expression.matches("in").count()
}

/// Parses a malformed expression with cel-go's grammar and returns the syntax errors. The recursion depth is at most
/// [`malformed_depth`].
pub fn syntax_errors(expression: &str) -> Failures {
    let parser = Parser::new().enable_optional_syntax(true).max_recursion_depth(MAX_NESTING as u16);
    let Err(failed) = parser.parse(expression) else {
        return Failures::one(None, "Syntax error: malformed expression");
    };
    // For an empty text, cel-go reports the end before the first column.
    let first_column = isize::from(!expression.is_empty());
    let at = |(line, column): (isize, isize)| {
        Position::At(line.max(1) as usize, (column - 1 + first_column).max(0) as usize)
    };
    // cel-go's parser stops after one error more than it reports.
    let omitted = usize::from(failed.errors.len() > MAX_ERRORS);
    let mut reported: Vec<(Option<Position>, String)> = Vec::new();
    for error in failed.errors.into_iter().take(MAX_ERRORS) {
        // The `cel` crate reports an incomplete conditional a second time.
        if !error.msg.starts_with("Incomplete `") {
            let at = at(error.pos);
            let has_colon = reported.iter().any(|(_, message)| message.contains("missing ':'"));
            let message = match error.msg.split_once(" expecting {") {
                Some((what, tokens)) if tokens.contains("'=='") => {
                    format!("{what} expecting {}", closing_token(&text_before(expression, at), has_colon))
                }
                _ => reworded(error.msg),
            };
            reported.push((Some(at), message));
        }
    }
    Failures { reported, omitted, is_own_limit: false }
}

fn text_before(expression: &str, at: Position) -> String {
    let Position::At(line, column) = at else { return String::new() };
    let mut lines = expression.split_inclusive('\n');
    let mut text: String = lines.by_ref().take(line - 1).collect();
    text.extend(lines.next().unwrap_or_default().chars().take(column.saturating_sub(1)));
    text
}

/// Returns the token that must follow a complete operand: the one that closes the innermost bracket or condition.
/// cel-go names only this token, but the crate lists the operators too. `has_colon` tells that the missing colon of a
/// condition has already been reported.
fn closing_token(before: &str, has_colon: bool) -> &'static str {
    let mut open = Vec::new();
    let mut previous = ' ';
    let mut chars = before.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' | '\'' => {
                while let Some(quoted) = chars.next().filter(|quoted| *quoted != c) {
                    if quoted == '\\' {
                        chars.next();
                    }
                }
            }
            '(' | '[' | '{' => open.push(c),
            // Otherwise it belongs to an optional field or element.
            '?' if !matches!(previous, '.' | '[' | '{' | ',') => open.push(c),
            ':' if open.last() == Some(&'?') => drop(open.pop()),
            ')' | ']' | '}' => while open.pop() == Some('?') {},
            _ => {}
        }
        if !c.is_whitespace() {
            previous = c;
        }
    }
    if has_colon && open.last() == Some(&'?') {
        open.pop();
    }
    match open.last() {
        Some('(') => "')'",
        Some('[') => "']'",
        Some('{') => "'}'",
        Some('?') => "':'",
        _ => "<EOF>",
    }
}

/// Adjusts the message for a keyword literal in place of a field name, which is worded differently in cel-go.
fn reworded(message: String) -> String {
    let word = message
        .strip_prefix("Syntax error: no viable alternative at input '.")
        .and_then(|rest| rest.strip_suffix('\''));
    match word {
        Some(word @ ("true" | "false" | "null")) => {
            format!("Syntax error: mismatched input '{word}' expecting IDENTIFIER")
        }
        _ => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_name_the_closing_token() {
        for (expression, expected) in [
            ("a b c", "<EOF>"),
            ("f(')') b c", "<EOF>"),
            ("f(a, b c d)", "')'"),
            ("x[a b c]", "']'"),
            ("a ? (b) : c d e", "<EOF>"),
            ("(a ? b", "':'"),
            ("a.?b c d", "<EOF>"),
        ] {
            let failures = syntax_errors(expression);
            let messages: Vec<&str> = failures.reported.iter().map(|(_, message)| message.as_str()).collect();
            assert!(
                messages[..].iter().all(|message| message.ends_with(&format!(" expecting {expected}"))),
                "{messages:?}"
            );
            assert_eq!(messages.len(), 1, "{messages:?}");
        }
    }
}
