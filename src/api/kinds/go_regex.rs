//! Regular expressions in Go's syntax, as used in schemas of custom resources, with Go's error messages.

use regex::{Regex, RegexBuilder};
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{self, Ast, ClassSetItem, ErrorKind, Flag, RepetitionKind, RepetitionRange, Visitor};

/// Maximum length of a pattern in bytes.
const MAX_PATTERN_BYTES: usize = 64 << 10;
/// Maximum size of a compiled expression in bytes, if a request can choose the expression.
const MAX_COMPILED_BYTES: usize = 256 << 10;
/// The maximum for expressions of schemas and policies. `^.{1,1000}$` takes about a megabyte.
const MAX_LITERAL_BYTES: usize = 10 << 20;
/// The maximum of [`Effort::compilation`]. The limits on the size apply only after the classes have been built.
const MAX_COMPILATION_STEPS: usize = 64 << 20;
/// The steps for compiling any expression, and for each Unicode class such as `\pL`.
const BASE_STEPS: usize = 64 << 10;
const UNICODE_CLASS_STEPS: usize = 16 << 10;
/// Limits of Go's parser. The first one is for nested repetitions together.
const MAX_REPETITIONS: usize = 1000;
const MAX_HEIGHT: u32 = 1000;

fn problem(what: &str, shown: &str) -> String {
    format!("error parsing regexp: {what}: `{shown}`")
}

/// Returns the error that Go's `regexp` reports for a malformed expression.
pub fn check(pattern: &str) -> Result<(), String> {
    let translated = translate(pattern)?;
    // Only parse the expression: a pattern of a few bytes can compile to megabytes.
    let error = match ParserBuilder::new().nest_limit(MAX_HEIGHT).build().parse(&translated) {
        Ok(parsed) => return ast::visit(&parsed, Repetitions { text: &translated, copies: Vec::new() }),
        Err(error) => error,
    };
    let span = &translated[error.span().start.offset..error.span().end.offset];
    Err(match error.kind() {
        ErrorKind::ClassUnclosed => problem("missing closing ]", &pattern[pattern.rfind('[').unwrap_or_default()..]),
        ErrorKind::ClassRangeInvalid => problem("invalid character class range", span),
        ErrorKind::GroupUnclosed => problem("missing closing )", pattern),
        ErrorKind::GroupUnopened => problem("unexpected )", pattern),
        ErrorKind::NestLimitExceeded(_) => problem("expression nests too deeply", pattern),
        ErrorKind::RepetitionMissing => {
            let operator = translated[error.span().start.offset..].chars().next().map(String::from);
            problem("missing argument to repetition operator", &operator.unwrap_or_default())
        }
        ErrorKind::UnsupportedLookAround => {
            let at = pattern.find("(?").unwrap_or_default();
            problem("invalid or unsupported Perl syntax", pattern.get(at..at + 3).unwrap_or("(?"))
        }
        ErrorKind::EscapeUnrecognized => problem("invalid escape sequence", span),
        _ => problem("invalid escape sequence", pattern),
    })
}

/// Finds nested repetitions such as `a**`, which Go only accepts with parentheses, and those that repeat an element too
/// often together, such as `(a{100}){100}`.
struct Repetitions<'t> {
    text: &'t str,
    /// For each open repetition, how often it contains the same element.
    copies: Vec<usize>,
}

impl Visitor for Repetitions<'_> {
    type Output = ();
    type Err = String;

    fn finish(self) -> Result<(), String> {
        Ok(())
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), String> {
        let Ast::Repetition(outer) = ast else { return Ok(()) };
        self.copies.push(1);
        if let Ast::Repetition(inner) = &*outer.ast {
            let span = &self.text[inner.op.span.start.offset..outer.op.span.end.offset];
            return Err(problem("invalid nested repetition operator", span));
        }
        Ok(())
    }

    fn visit_post(&mut self, ast: &Ast) -> Result<(), String> {
        let Ast::Repetition(outer) = ast else { return Ok(()) };
        let copies = self.copies.pop().unwrap_or(1) * copies_of(outer);
        if copies > MAX_REPETITIONS {
            let ast::Span { start, end } = outer.op.span;
            return Err(problem("invalid repeat count", &self.text[start.offset..end.offset]));
        }
        if let Some(around) = self.copies.last_mut() {
            *around = copies.max(*around);
        }
        Ok(())
    }
}

/// How often the compiled expression contains the element of a repetition.
fn copies_of(repetition: &ast::Repetition) -> usize {
    match &repetition.op.kind {
        RepetitionKind::Range(RepetitionRange::Exactly(most) | RepetitionRange::Bounded(_, most)) => *most as usize,
        RepetitionKind::Range(RepetitionRange::AtLeast(least)) => (*least).max(1) as usize,
        _ => 1,
    }
}

/// An estimate of the work for an expression, in steps of a few nanoseconds.
#[derive(Debug, Default, Clone, Copy)]
pub struct Effort {
    pub compilation: usize,
    /// The states of the automaton. In the worst case, a search visits each of them for each byte.
    pub states: usize,
}

/// Estimates the work for an expression without compiling it. Returns `None` if it is malformed.
pub fn effort(pattern: &str) -> Option<Effort> {
    let parsed = ParserBuilder::new().nest_limit(MAX_HEIGHT).build().parse(&translate(pattern).ok()?).ok()?;
    let effort = Effort { compilation: BASE_STEPS, states: 0 };
    ast::visit(&parsed, Estimate { effort, ..Estimate::default() }).ok()
}

#[derive(Default)]
struct Estimate {
    effort: Effort,
    /// For each open repetition, how often the whole expression contains its element.
    copies: Vec<usize>,
    /// Whether a flag has made some part of the expression ignore case.
    folds: bool,
    /// The number of items so far in the current class.
    items: usize,
}

impl Estimate {
    /// Counts a class or a part of one. To ignore case, the compiler visits each of its characters.
    fn class(&mut self, steps: usize, characters: usize) {
        self.effort.compilation += steps + if self.folds { characters } else { 0 };
    }
}

impl Visitor for Estimate {
    type Output = Effort;
    type Err = ();

    fn finish(self) -> Result<Effort, ()> {
        Ok(self.effort)
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), ()> {
        let copies = self.copies.last().copied().unwrap_or(1);
        self.effort.states = self.effort.states.saturating_add(copies);
        let folds = |flags: &ast::Flags| flags.flag_state(Flag::CaseInsensitive) == Some(true);
        match ast {
            Ast::Repetition(repetition) => self.copies.push(copies.saturating_mul(copies_of(repetition))),
            Ast::Flags(set) => self.folds |= folds(&set.flags),
            Ast::Group(group) => self.folds |= group.flags().is_some_and(folds),
            Ast::ClassUnicode(_) => self.class(UNICODE_CLASS_STEPS, char::MAX as usize),
            Ast::ClassBracketed(_) => self.items = 0,
            _ => {}
        }
        Ok(())
    }

    fn visit_post(&mut self, ast: &Ast) -> Result<(), ()> {
        if matches!(ast, Ast::Repetition(_)) {
            self.copies.pop();
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), ()> {
        // Each item is merged with those before it.
        self.items += 1;
        match item {
            ClassSetItem::Unicode(_) => self.class(self.items + UNICODE_CLASS_STEPS, char::MAX as usize),
            ClassSetItem::Range(range) => self.class(self.items, range.end.c as usize - range.start.c as usize),
            ClassSetItem::Bracketed(class) if class.negated => self.class(self.items, char::MAX as usize),
            ClassSetItem::Ascii(class) if class.negated => self.class(self.items, char::MAX as usize),
            _ => self.class(self.items, 1),
        }
        Ok(())
    }
}

/// Compiles an expression. Returns `None` if it is malformed or would exceed the size limit.
pub fn compile(pattern: &str) -> Option<Regex> {
    compile_within(MAX_COMPILED_BYTES, pattern)
}

/// Compiles an expression of a schema or policy, which can be larger.
pub fn compile_literal(pattern: &str) -> Option<Regex> {
    compile_within(MAX_LITERAL_BYTES, pattern)
}

fn compile_within(max_bytes: usize, pattern: &str) -> Option<Regex> {
    effort(pattern).filter(|effort| effort.compilation <= MAX_COMPILATION_STEPS)?;
    RegexBuilder::new(&translate(pattern).ok()?).size_limit(max_bytes).build().ok()
}

/// Translates an expression to the syntax of the `regex` crate. There, Perl classes include Unicode letters and digits,
/// classes can be nested, and a brace that doesn't start a repetition is an error.
fn translate(pattern: &str) -> Result<String, String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(problem("expression too large", &format!("{}...", pattern.chars().take(20).collect::<String>())));
    }
    let mut out = String::with_capacity(pattern.len() + 16);
    let (mut rest, mut in_class) = (pattern, false);
    while let Some(first) = rest.chars().next() {
        let mut length = first.len_utf8();
        match first {
            '\\' => {
                let escaped = rest[1..].chars().next();
                length += escaped.map_or(0, char::len_utf8);
                // The braces of `\p{Greek}` and `\x{10FFFF}` aren't a repetition.
                if matches!(escaped, Some('p' | 'P' | 'x')) && rest[length..].starts_with('{') {
                    length += rest[length..].find('}').map_or(0, |end| end + 1);
                }
                out.push_str(match escaped {
                    Some('d') => "[0-9]",
                    Some('D') => "[^0-9]",
                    Some('s') => r"[\t\n\x0c\r ]",
                    Some('S') => r"[^\t\n\x0c\r ]",
                    Some('w') => "[0-9A-Za-z_]",
                    Some('W') => "[^0-9A-Za-z_]",
                    Some('b') if !in_class => r"(?-u:\b)",
                    Some('<') => "<",
                    Some('>') => ">",
                    _ => &rest[..length],
                });
            }
            '[' if !in_class => {
                in_class = true;
                length += usize::from(rest[1..].starts_with('^'));
                out.push_str(&rest[..length]);
                // A bracket at the start of a class doesn't close it.
                if rest[length..].starts_with(']') {
                    length += 1;
                    out.push_str(r"\]");
                }
            }
            '[' if class_name(rest).is_some() => {
                length = class_name(rest).unwrap_or(length);
                out.push_str(&rest[..length]);
            }
            '[' | '&' | '~' if in_class => out.extend(['\\', first]),
            '-' if in_class && rest[1..].starts_with('-') => out.push_str(r"\-"),
            ']' if in_class => {
                in_class = false;
                out.push(first);
            }
            '{' if !in_class => match repetition(rest) {
                None => out.push_str(r"\{"),
                Some((end, least, most)) => {
                    length = end;
                    if least > MAX_REPETITIONS || most.is_some_and(|most| most > MAX_REPETITIONS || most < least) {
                        return Err(problem("invalid repeat count", &rest[..end]));
                    }
                    out.push_str(&rest[..end]);
                }
            },
            _ => out.push(first),
        }
        rest = &rest[length..];
    }
    Ok(out)
}

/// Returns the length of a class name such as `[:alpha:]` at the start of a text.
fn class_name(text: &str) -> Option<usize> {
    let name = text.strip_prefix("[:")?;
    let letters = name.bytes().take_while(u8::is_ascii_alphabetic).count();
    name[letters..].starts_with(":]").then_some(letters + 4)
}

/// Parses `{n}`, `{n,}` or `{n,m}` at the start of a text. Returns its length and the two numbers.
fn repetition(text: &str) -> Option<(usize, usize, Option<usize>)> {
    let end = 1 + text[1..].bytes().take_while(|b| b.is_ascii_digit() || *b == b',').count();
    if !text[end..].starts_with('}') {
        return None;
    }
    let number = |digits: &str| {
        let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        // A number that overflows exceeds the limit in any case.
        (plain && (digits == "0" || !digits.starts_with('0'))).then(|| digits.parse().unwrap_or(usize::MAX))
    };
    let (least, most) = match text[1..end].split_once(',') {
        None => (number(&text[1..end])?, None),
        Some((least, "")) => (number(least)?, None),
        Some((least, most)) => (number(least)?, Some(number(most)?)),
    };
    Some((end + 1, least, most))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_use_go_messages() {
        for (pattern, problem) in [
            ("[", "missing closing ]: `[`"),
            ("(a", "missing closing ): `(a`"),
            ("a)", "unexpected ): `a)`"),
            ("a|*", "missing argument to repetition operator: `*`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("(a{100}){100}", "invalid repeat count: `{100}`"),
            ("((a{2}|b{2,50})+c){21,}?", "invalid repeat count: `{21,}?`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            (r"\q", r"invalid escape sequence: `\q`"),
        ] {
            assert_eq!(check(pattern), Err(format!("error parsing regexp: {problem}")), "{pattern}");
        }
    }

    #[test]
    fn expressions_match_like_go() {
        for (pattern, matching, other) in [
            (r"^\w+$", "a_1", "é"),
            (r"^[^\W\d]$", "a", "1"),
            (r"^{{.*}}$", "{{a}}", "a"),
            (r"^a{,2}$", "a{,2}", "aa"),
            (r"^[]a[]+$", "]a[", "b"),
            (r"^[a&&b]+$", "a&b", "c"),
            (r"^[[:alpha:]-]+$", "a-b", "1"),
            (r"^\<.{2,3}\>$", "<ab>", "<a>"),
            (r"\bé", "aé", "é"),
            (r"^\p{L}{2}\P{L}$", "éa1", "éaa"),
            (r"^\x{1F600}\x{41}$", "😀A", "A"),
        ] {
            assert_eq!(check(pattern), Ok(()), "{pattern}");
            let regex = compile(pattern).expect(pattern);
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn compilation_is_bounded() {
        assert!(compile("((a{1000}){1000}){1000}").is_none());
        assert!(compile_literal("((a{1000}){1000}){1000}").is_none());
        assert_eq!(check("((a{1000}){0}){1000}(a{100}b*){10}"), Ok(()));
        let deep = |count: usize| format!("{}a{}", "(".repeat(count), ")".repeat(count));
        assert!(check(&deep(1100)).is_err_and(|why| why.contains("nests too deeply")));
        assert!(compile(&deep(900)).is_none());
        assert!(compile_literal(&format!("(?i){}", r"[a\S]".repeat(100))).is_none());
        assert!(check(&"a".repeat(MAX_PATTERN_BYTES + 1)).is_err_and(|why| why.contains("too large")));
    }
}
