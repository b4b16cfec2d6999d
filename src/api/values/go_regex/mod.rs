//! Regular expressions with the syntax, meaning and error messages of Go's `regexp`, for schemas and CEL.
//!
//! [`syntax`] parses an expression. It is then printed for the `regex` crate with explicit classes and without flags,
//! so that the syntax of that crate never applies to what a client has written. Whatever [`check`] accepts, compiles.

mod cache;
mod class;
mod syntax;

use std::borrow::Cow;
use std::fmt::Write;

use regex::{Regex, RegexBuilder};

#[doc(hidden)]
pub use self::cache::WorkingSet;
pub use self::cache::cached;
use self::class::{Alphabet, Class};
use self::syntax::{Piece, Repetition};

/// The maximum estimated size of a [`Pattern`] in bytes. `^[\p{L}\p{N} ]{0,1000}$` takes 220 kB.
const MAX_BYTES: usize = 16 << 20;
/// The size limits of [`compile`] and [`compile_literal`], in bytes.
const MAX_COMPILED_BYTES: usize = 256 << 10;
const MAX_LITERAL_BYTES: usize = 10 << 20;
/// The maximum work for building the classes of an expression, in steps of a few nanoseconds.
const MAX_COMPILATION_STEPS: usize = 32 << 20;
/// The steps for compiling any expression.
const BASE_STEPS: usize = 64 << 10;
/// The estimated size of a state of the automaton without its transitions, and the steps for compiling a byte.
const STATE_BYTES: usize = 48;
const STEPS_PER_BYTE: usize = 2;

const PARSE_ERROR: &str = "error parsing regexp: ";
const TOO_LARGE: &str = "expression too large";
const TOO_DEEP: &str = "expression nests too deeply";

/// Whether a message reports a pattern that exceeds our limits. Go's limits are higher, so it may accept the pattern.
#[doc(hidden)]
pub fn reports_limit(message: &str) -> bool {
    message.split_once(PARSE_ERROR).is_some_and(|(_, what)| what.starts_with(TOO_LARGE) || what.starts_with(TOO_DEEP))
}

fn parse_error(what: &str, shown: &str) -> String {
    format!("{PARSE_ERROR}{what}: `{shown}`")
}

fn too_large(pattern: &str) -> String {
    parse_error(TOO_LARGE, &format!("{}...", pattern.chars().take(20).collect::<String>()))
}

/// Returns the error that Go's `regexp` reports for a malformed expression, or an error if it is too large.
pub fn check(pattern: &str) -> Result<(), String> {
    // A pattern of a few bytes can compile to megabytes, so it isn't compiled here.
    Plan::new(pattern, &mut 0).map(drop)
}

/// As [`check`], but with little work for each byte of the pattern. What it accepts can still be too large.
pub fn check_syntax(pattern: &str) -> Result<(), String> {
    syntax::check(pattern, &mut 0)
}

/// An estimate of the work for an expression, in steps of a few nanoseconds.
#[derive(Debug, Default, Clone, Copy)]
pub struct Effort {
    pub compilation: usize,
    /// The states of the automaton. In the worst case, a search visits each of them for each byte.
    pub states: usize,
}

/// Estimates the work for an expression without compiling it. Returns `None` if [`check`] refuses it.
pub fn effort(pattern: &str) -> Option<Effort> {
    let mut steps = 0;
    let effort = Plan::new(pattern, &mut steps).ok()?.effort;
    Some(Effort { compilation: steps + effort.compilation, ..effort })
}

/// A valid expression that is small enough to be compiled.
#[derive(Debug)]
pub struct Plan {
    /// The estimated work of [`Plan::compile`] and of searching.
    pub effort: Effort,
    pieces: Vec<Piece>,
    /// The classes, in the symbols of the alphabet.
    classes: Vec<Class>,
    alphabet: Alphabet,
    bytes: usize,
}

impl Plan {
    /// Parses a pattern and checks its size. Counts the work of doing so in `steps`, which must start at zero.
    pub fn new(pattern: &str, steps: &mut usize) -> Result<Plan, String> {
        let syntax::Parsed { pieces, classes } = syntax::parse(pattern, steps)?;
        let alphabet = Alphabet::new(&classes, steps, MAX_COMPILATION_STEPS).ok_or_else(|| too_large(pattern))?;
        let classes: Vec<Class> = classes.iter().map(|class| alphabet.class(class)).collect();
        let (states, bytes) = automaton_size(&pieces, &classes);
        if bytes > MAX_BYTES {
            return Err(too_large(pattern));
        }
        let effort = Effort { compilation: BASE_STEPS + bytes * STEPS_PER_BYTE, states };
        Ok(Plan { effort, pieces, classes, bytes: bytes + alphabet.bytes(), alphabet })
    }

    pub fn compile(self) -> Result<Pattern, String> {
        let regex = build(&self.pieces, &self.classes, usize::MAX).map_err(|error| error.to_string())?;
        Ok(Pattern { regex, alphabet: self.alphabet, bytes: self.bytes, states: self.effort.states })
    }
}

/// Estimates the states and bytes of the automaton.
fn automaton_size(pieces: &[Piece], classes: &[Class]) -> (usize, usize) {
    let class_bytes: Vec<usize> = classes.iter().map(Class::compiled_bytes).collect();
    let mut states = 0;
    let mut bytes = 0;
    // From right to left, each repetition comes before its element. `groups` holds how often each open group is copied.
    let mut groups = Vec::new();
    let mut repeated = 1;
    for piece in pieces.iter().rev() {
        let copies = groups.last().unwrap_or(&1) * std::mem::replace(&mut repeated, 1);
        match *piece {
            Piece::Repeat(count) => repeated = count.copies(),
            Piece::Close => groups.push(copies),
            Piece::Open => drop(groups.pop()),
            Piece::Class(index) => bytes += copies * class_bytes[index],
            Piece::Bar | Piece::Assertion(_) => {}
        }
        states += copies;
    }
    (states, bytes + states * STATE_BYTES)
}

/// A compiled expression.
#[derive(Debug, Clone)]
pub struct Pattern {
    /// Matches the symbols of a text.
    regex: Regex,
    alphabet: Alphabet,
    bytes: usize,
    states: usize,
}

impl Pattern {
    pub fn new(pattern: &str) -> Result<Pattern, String> {
        Plan::new(pattern, &mut 0)?.compile()
    }

    /// The estimated size in memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The steps that a search of this text takes in the worst case.
    #[doc(hidden)]
    pub fn max_search_steps(&self, text: &str) -> usize {
        self.states.saturating_mul(text.len())
    }

    fn symbols<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if text.is_ascii() { text.into() } else { text.chars().map(|c| self.alphabet.symbol(c)).collect() }
    }

    pub fn is_match(&self, text: &str) -> bool {
        match self.symbols(text) {
            Cow::Borrowed(text) => self.regex.is_match(text),
            // `Regex::is_match` can overlook a match if `\B` matches between the bytes of a symbol within it.
            Cow::Owned(symbols) => self.regex.find(&symbols).is_some(),
        }
    }

    /// Returns the first matches that don't overlap, up to `max`.
    pub fn find_all<'t>(&self, text: &'t str, max: usize) -> Vec<&'t str> {
        let symbols = self.symbols(text);
        // The offsets of the same character in the symbols and in the text.
        let mut in_symbols = 0;
        let mut in_text = 0;
        let mut advance = |to: usize| {
            let skipped = symbols[in_symbols..to].chars().count();
            in_text += text[in_text..].chars().take(skipped).map(char::len_utf8).sum::<usize>();
            in_symbols = to;
            in_text
        };
        self.regex
            .find_iter(&symbols)
            .take(max)
            .map(|found| &text[advance(found.start())..advance(found.end())])
            .collect()
    }
}

/// Compiles an expression to a type of the `regex` crate. Returns `None` if it is malformed or would exceed 256 KiB,
/// which a few repetitions of `\p{L}` do. [`Pattern`] has no such limit.
pub fn compile(pattern: &str) -> Option<Regex> {
    compile_within(MAX_COMPILED_BYTES, pattern)
}

/// As [`compile`], with a limit of 10 MiB.
pub fn compile_literal(pattern: &str) -> Option<Regex> {
    compile_within(MAX_LITERAL_BYTES, pattern)
}

fn compile_within(max_bytes: usize, pattern: &str) -> Option<Regex> {
    let parsed = syntax::parse(pattern, &mut 0).ok()?;
    let (_, bytes) = automaton_size(&parsed.pieces, &parsed.classes);
    if bytes > max_bytes {
        return None;
    }
    build(&parsed.pieces, &parsed.classes, max_bytes).ok()
}

fn build(pieces: &[Piece], classes: &[Class], max_bytes: usize) -> Result<Regex, regex::Error> {
    let mut text = String::new();
    for piece in pieces {
        match *piece {
            Piece::Open => text.push_str("(?:"),
            Piece::Close => text.push(')'),
            Piece::Bar => text.push('|'),
            Piece::Assertion(assertion) => text.push_str(assertion),
            Piece::Class(index) => print_class(&classes[index], &mut text),
            Piece::Repeat(Repetition { min, max, is_lazy }) => {
                let max = max.map(|max| max.to_string()).unwrap_or_default();
                let _ = write!(text, "{{{min},{max}}}{}", if is_lazy { "?" } else { "" });
            }
        }
    }
    // The `regex` crate's parser counts a group, its alternatives and their sequences as levels, but doesn't recurse.
    let levels = 4 * (syntax::MAX_OPEN_GROUPS + syntax::MAX_HEIGHT);
    RegexBuilder::new(&text).size_limit(max_bytes).nest_limit(levels as u32).build()
}

fn print_class(class: &Class, text: &mut String) {
    // Go accepts surrogates in a pattern, but no text has them.
    let is_surrogate = |code: u32| char::from_u32(code).is_none();
    let mut ranges = String::new();
    for &(first, last) in class.ranges() {
        let first = if is_surrogate(first) { 0xe000 } else { first };
        let last = if is_surrogate(last) { 0xd7ff } else { last };
        if first <= last {
            let _ = write!(ranges, r"\x{{{first:x}}}-\x{{{last:x}}}");
        }
    }
    text.extend(["[", if ranges.is_empty() { r"^\x00-\x{10ffff}" } else { &ranges }, "]"]);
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
            ("a*+", "invalid nested repetition operator: `*+`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
            ("(?<!a)b", "invalid named capture: `(?<!a)b`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("(a{100}){100}", "invalid repeat count: `{100}`"),
            ("((a{2}|b{2,50})+c){21,}?", "invalid repeat count: `{21,}?`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            (r"\p{Emoji}", r"invalid character class range: `\p{Emoji}`"),
            (r"\p{L", r"invalid character class range: `\p{L`"),
            (r"\q", r"invalid escape sequence: `\q`"),
            (r"\u0041", r"invalid escape sequence: `\u`"),
            (r"a\", "trailing backslash at end of expression: ``"),
        ] {
            assert_eq!(check(pattern), Err(format!("error parsing regexp: {problem}")), "{pattern}");
            assert_eq!(check_syntax(pattern), check(pattern));
        }
    }

    #[test]
    fn check_of_the_syntax_builds_no_classes() {
        let pattern = format!("(?i){}", r"\pL[\x00-\x{10ffff}]".repeat(1000));
        let mut steps = 0;
        assert_eq!(syntax::check(&pattern, &mut steps), Ok(()));
        assert!(steps < 32 * pattern.len() && check(&pattern).is_err(), "{steps}");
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
            (r"^[\w-.]+$", "a-.", ","),
            (r"^\<.{2,3}\>$", "<ab>", "<a>"),
            (r"^\Qa.\E+$", "a..", "ab"),
            (r"\bé", "aé", "é"),
            (r"aéb|\B", "aéb", "a"),
            (r"^\p{L}{2}\P{L}$", "éa1", "éaa"),
            (r"^\x{1F600}\x{41}$", "😀A", "A"),
            (r"^(?i)\p{Lu}k$", "é\u{212a}", "1k"),
        ] {
            let compiled = Pattern::new(pattern).expect(pattern);
            assert!(compiled.is_match(matching) && !compiled.is_match(other), "{pattern}");
            let regex = compile(pattern).expect(pattern);
            assert!(regex.find(matching).is_some() && !regex.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn matches_are_parts_of_the_original_text() {
        let find = |pattern: &str, text, most| Pattern::new(pattern).expect(pattern).find_all(text, most);
        assert_eq!(find(r"\pL+", "1世界😀é a", 2), ["世界", "é"]);
        assert_eq!(find(r"\w+x|\w+", "axb", 9), ["ax", "b"]);
    }

    #[test]
    fn unicode_classes_can_be_repeated_a_thousand_times() {
        for (pattern, unit, most) in [
            (r"^[\p{L}\p{N} ]{0,256}$", "世", 256),
            (r"^([\p{L}\p{Z}\p{N}_.:/=+\-@]){1,1000}$", "é", 1000),
            (r"(?i)^[\p{L}\p{M}\p{S}\p{N}\p{P}]{1,1000}\p{Lu}{0,1000}\P{C}{0,1000}$", "Ω", 3000),
            (r"^.{0,1000}.{0,1000}.{0,1000}.{0,1000}$", "😀", 4000),
        ] {
            let compiled = Pattern::new(pattern).expect(pattern);
            assert!(compiled.is_match(&unit.repeat(most)) && !compiled.is_match(&unit.repeat(most + 1)), "{pattern}");
            assert!(compiled.bytes() < 2 << 20, "{pattern}: {}", compiled.bytes());
        }
    }

    #[test]
    fn expression_can_distinguish_thousands_of_characters() {
        let words: Vec<String> = ('一'..).take(3000).map(|c| format!("{c}{c}")).collect();
        let compiled = Pattern::new(&format!("^(?:{})$", words.join("|"))).expect("a pattern");
        assert!(words.iter().all(|word| compiled.is_match(word)) && !compiled.is_match("一丁"));
    }

    #[test]
    fn expressions_up_to_each_limit_compile_and_larger_ones_are_refused() {
        type Shape = fn(usize) -> String;
        let shapes: [(Shape, usize, &str); 7] = [
            (|n| format!("{}a{}", "(".repeat(n), ")".repeat(n)), 999, "nests too deeply"),
            (|n| format!("{}a{}", "(".repeat(n), ")*".repeat(n)), 249, "nests too deeply"),
            (|n| format!("{}a{}", "(a|b".repeat(n), ")".repeat(n)), 124, "nests too deeply"),
            (|n| format!("a{}", "*(?i)".repeat(n)), 249, "nests too deeply"),
            (|n| r"\pL{0,1000}".repeat(n), 87, "too large"),
            (|n| r"\pL?".repeat(n), 850, "too large"),
            (|n| format!("a|{}", "b".repeat(n)), syntax::MAX_PATTERN_BYTES - 2, "too large"),
        ];
        for (shape, largest, problem) in shapes {
            let compiles = move || Pattern::new(&shape(largest)).map(|compiled| compiled.is_match("a"));
            let thread = std::thread::Builder::new().stack_size(512 << 10).spawn(compiles).expect("a thread");
            assert_eq!(thread.join().expect("no panic"), Ok(true), "{}", shape(2));
            let beyond = largest + 1 + largest / 10;
            assert!(
                check(&shape(beyond)).is_err_and(|why| why.contains(problem) && reports_limit(&why)),
                "{}",
                shape(2)
            );
        }
        assert_eq!(check("((a{1000}){0}){1000}(a{100}b*){10}"), Ok(()));
        assert!(compile(r"\pL{100}").is_none() && compile_literal(r"\pL{100}").is_some());
    }
}
