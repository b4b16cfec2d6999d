//! The parser of regular expressions. It follows Go's `regexp/syntax`, and has no recursion.

use std::collections::HashMap;

use super::class::Class;
use super::{MAX_COMPILATION_STEPS, TOO_DEEP, parse_error, too_large};

/// Maximum length of a pattern in bytes.
pub const MAX_PATTERN_BYTES: usize = 64 << 10;
/// Go's limit on the product of nested repetition counts.
const MAX_REPETITIONS: usize = 1000;
/// Go's limit on the nesting depth of groups.
pub const MAX_OPEN_GROUPS: usize = 1000;
/// The maximum depth of sequences, alternatives and repetitions. The compiler of the `regex` crate recurses over them.
pub const MAX_HEIGHT: usize = 250;
/// The steps for looking up a class such as `\pL`, and for handling a range of a class.
const UNICODE_CLASS_STEPS: usize = 16 << 10;
const RANGE_STEPS: usize = 32;

/// A token of a parsed expression. `Open`, `Close` and `Bar` are `(`, `)` and `|`.
#[derive(Debug, Clone, Copy)]
pub enum Piece {
    Open,
    Close,
    Bar,
    /// An assertion such as `^`, in the syntax of the `regex` crate.
    Assertion(&'static str),
    /// An index into [`Parsed::classes`]. A literal is a class of one character.
    Class(usize),
    /// Repeats the assertion, class or group before it.
    Repeat(Repetition),
}

#[derive(Debug, Clone, Copy)]
pub struct Repetition {
    pub min: usize,
    /// `None` means unbounded.
    pub max: Option<usize>,
    pub is_lazy: bool,
}

impl Repetition {
    /// How often the compiled expression contains the repeated element.
    pub fn copies(self) -> usize {
        self.max.unwrap_or(self.min.max(1))
    }
}

/// An expression whose flags have been applied.
#[derive(Debug)]
pub struct Parsed {
    pub pieces: Vec<Piece>,
    /// The distinct classes.
    pub classes: Vec<Class>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multiline: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

/// What a repetition can apply to.
#[derive(Debug, Clone, Copy)]
struct Element {
    /// The index of its first piece.
    start: usize,
    height: usize,
    /// The largest product of nested repetitions in it.
    copies: usize,
}

/// An open group, or the whole expression.
#[derive(Debug, Default)]
struct Group {
    start: usize,
    /// The flags that apply again after the group.
    outer_flags: Flags,
    /// The elements of all alternatives.
    elements: Vec<Element>,
    /// The number of elements before the current alternative, unless it is the first one.
    alternative_start: Option<usize>,
}

struct Parser<'p> {
    pattern: &'p str,
    rest: &'p str,
    flags: Flags,
    group: Group,
    outer: Vec<Group>,
    pieces: Vec<Piece>,
    classes: HashMap<Class, usize>,
    /// If false, only the syntax is checked, and the classes are wrong.
    builds_classes: bool,
    steps: &'p mut usize,
}

/// Parses a pattern, and adds the work of doing so to `steps`.
pub fn parse(pattern: &str, steps: &mut usize) -> Result<Parsed, String> {
    read(pattern, true, steps)
}

/// Finds syntax errors without the work of building classes.
pub fn check(pattern: &str, steps: &mut usize) -> Result<(), String> {
    read(pattern, false, steps).map(drop)
}

fn read(pattern: &str, builds_classes: bool, steps: &mut usize) -> Result<Parsed, String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(too_large(pattern));
    }
    let mut parser = Parser {
        pattern,
        rest: pattern,
        flags: Flags::default(),
        group: Group::default(),
        outer: Vec::new(),
        pieces: Vec::new(),
        classes: HashMap::new(),
        builds_classes,
        steps,
    };
    let mut last_repetition = None;
    while !parser.rest.is_empty() {
        let start = parser.rest;
        match parser.repetition()? {
            Some(repetition) => {
                parser.repeat(repetition, start, last_repetition)?;
                last_repetition = Some(start);
            }
            None => {
                last_repetition = None;
                parser.non_repetition()?;
            }
        }
    }
    if !parser.outer.is_empty() {
        return Err(parse_error("missing closing )", pattern));
    }
    parser.end_group()?;
    let mut classes: Vec<(Class, usize)> = parser.classes.into_iter().collect();
    classes.sort_by_key(|(_, index)| *index);
    Ok(Parsed { pieces: parser.pieces, classes: classes.into_iter().map(|(class, _)| class).collect() })
}

/// Parses `{n}`, `{n,}` or `{n,m}` at the start of a text. Returns its length and the two numbers.
fn braces(text: &str) -> Option<(usize, usize, Option<usize>)> {
    let end = 1 + text[1..].bytes().take_while(|b| b.is_ascii_digit() || *b == b',').count();
    if !text[end..].starts_with('}') {
        return None;
    }
    let number = |digits: &str| {
        let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        // A number that overflows exceeds the limit in any case.
        (plain && (digits == "0" || !digits.starts_with('0'))).then(|| digits.parse().unwrap_or(usize::MAX))
    };
    let (min, max) = match text[1..end].split_once(',') {
        None => (number(&text[1..end])?, number(&text[1..end])),
        Some((min, "")) => (number(min)?, None),
        Some((min, max)) => (number(min)?, Some(number(max)?)),
    };
    Some((end + 1, min, max))
}

impl<'p> Parser<'p> {
    fn next(&mut self) -> Option<char> {
        let first = self.rest.chars().next()?;
        self.rest = &self.rest[first.len_utf8()..];
        Some(first)
    }

    fn consume(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Fails with an error that quotes the text consumed since `start`, an earlier value of `self.rest`.
    fn error_since<T>(&self, what: &str, start: &str) -> Result<T, String> {
        Err(parse_error(what, &start[..start.len() - self.rest.len()]))
    }

    fn too_deep<T>(&self) -> Result<T, String> {
        Err(parse_error(TOO_DEEP, self.pattern))
    }

    fn spend(&mut self, steps: usize) -> Result<(), String> {
        *self.steps += steps;
        if *self.steps > MAX_COMPILATION_STEPS { Err(too_large(self.pattern)) } else { Ok(()) }
    }

    fn push(&mut self, piece: Piece) {
        self.group.elements.push(Element { start: self.pieces.len(), height: 1, copies: 1 });
        self.pieces.push(piece);
    }

    fn class(&mut self, class: Class) -> Piece {
        let next = self.classes.len();
        Piece::Class(*self.classes.entry(class).or_insert(next))
    }

    fn push_class(&mut self, class: Class) {
        let piece = self.class(class);
        self.push(piece);
    }

    fn literal(&mut self, character: u32) -> Result<(), String> {
        let class = self.fold_and_negate(Class::new(vec![(character, character)]), false)?;
        self.push_class(class);
        Ok(())
    }

    /// Applies the flag `i`, and then a negation.
    fn fold_and_negate(&mut self, class: Class, is_negated: bool) -> Result<Class, String> {
        if !self.builds_classes {
            return Ok(class);
        }
        let mut ranges = class.ranges().len();
        let class = if self.flags.ignores_case { class.folded(&mut ranges) } else { class };
        self.spend(ranges * RANGE_STEPS)?;
        Ok(if is_negated { class.negated() } else { class })
    }

    /// Reads a repetition operator, if there is one.
    fn repetition(&mut self) -> Result<Option<Repetition>, String> {
        let start = self.rest;
        let found = match start.as_bytes()[0] {
            b'*' => Some((1, 0, None)),
            b'+' => Some((1, 1, None)),
            b'?' => Some((1, 0, Some(1))),
            b'{' => braces(start),
            _ => None,
        };
        let Some((length, min, max)) = found else { return Ok(None) };
        self.rest = &start[length..];
        if min > MAX_REPETITIONS || max.is_some_and(|max| max > MAX_REPETITIONS || max < min) {
            return self.error_since("invalid repeat count", start);
        }
        // The flag `U` swaps the meanings of `x*` and `x*?`.
        let has_lazy_suffix = self.consume("?");
        Ok(Some(Repetition { min, max, is_lazy: has_lazy_suffix != self.flags.is_lazy }))
    }

    /// Applies a repetition to the last element. `previous` is the start of a directly preceding repetition operator.
    fn repeat(&mut self, repetition: Repetition, start: &str, previous: Option<&str>) -> Result<(), String> {
        if let Some(previous) = previous {
            return self.error_since("invalid nested repetition operator", previous);
        }
        let Some(element) = self.group.elements[self.group.alternative_start.unwrap_or(0)..].last_mut() else {
            return self.error_since("missing argument to repetition operator", start);
        };
        element.height += 1;
        element.copies = (element.copies * repetition.copies()).max(1);
        let element = *element;
        if element.copies > MAX_REPETITIONS {
            return self.error_since("invalid repeat count", start);
        }
        if element.height > MAX_HEIGHT {
            return self.too_deep();
        }
        // Flags or an empty quotation can separate two operators.
        if matches!(self.pieces.last(), Some(Piece::Repeat(_))) {
            self.pieces.insert(element.start, Piece::Open);
            self.pieces.push(Piece::Close);
        }
        self.pieces.push(Piece::Repeat(repetition));
        Ok(())
    }

    /// Reads anything but a repetition operator.
    fn non_repetition(&mut self) -> Result<(), String> {
        let start = self.rest;
        match self.next().unwrap_or_default() {
            '(' if self.consume("?") => return self.extension(start),
            '(' => return self.open(),
            ')' => {
                let element = self.end_group()?;
                let outer = self.outer.pop().ok_or_else(|| parse_error("unexpected )", self.pattern))?;
                self.flags = std::mem::replace(&mut self.group, outer).outer_flags;
                self.group.elements.push(element);
                self.pieces.push(Piece::Close);
            }
            '|' => {
                self.group.alternative_start = Some(self.group.elements.len());
                self.pieces.push(Piece::Bar);
            }
            '^' => self.push(Piece::Assertion(if self.flags.is_multiline { "(?m:^)" } else { "^" })),
            '$' => self.push(Piece::Assertion(if self.flags.is_multiline { "(?m:$)" } else { "$" })),
            '.' if self.flags.dot_matches_newline => self.push_class(Class::default().negated()),
            '.' => self.push_class(Class::new(vec![('\n'.into(), '\n'.into())]).negated()),
            '[' => return self.brackets(start),
            '\\' if self.consume("A") => self.push(Piece::Assertion("^")),
            '\\' if self.consume("z") => self.push(Piece::Assertion("$")),
            '\\' if self.consume("b") => self.push(Piece::Assertion(r"(?-u:\b)")),
            '\\' if self.consume("B") => self.push(Piece::Assertion(r"(?-u:\B)")),
            '\\' if self.consume("Q") => {
                let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
                self.rest = rest;
                return quoted.chars().try_for_each(|character| self.literal(character.into()));
            }
            '\\' => {
                self.rest = start;
                let Some(class) = self.escaped_class()? else {
                    let character = self.character(start)?;
                    return self.literal(character);
                };
                self.push_class(class);
            }
            character => return self.literal(character.into()),
        }
        Ok(())
    }

    fn open(&mut self) -> Result<(), String> {
        let group = Group { start: self.pieces.len(), outer_flags: self.flags, ..Group::default() };
        self.outer.push(std::mem::replace(&mut self.group, group));
        self.pieces.push(Piece::Open);
        if self.outer.len() >= MAX_OPEN_GROUPS { self.too_deep() } else { Ok(()) }
    }

    fn end_group(&mut self) -> Result<Element, String> {
        let Group { start, elements, alternative_start, .. } = &self.group;
        let inner_height = elements.iter().map(|element| element.height).max().unwrap_or(1);
        let height = inner_height + usize::from(elements.len() > 1) + usize::from(alternative_start.is_some());
        let copies = elements.iter().map(|element| element.copies).max().unwrap_or(1);
        let element = Element { start: *start, height, copies };
        // `regex_syntax` rewrites `a+b|a+` to `a+(?:b|)`, which can prefer another match. An alternative that matches
        // nothing prevents that.
        if alternative_start.is_some() && inner_height > 1 {
            let nothing = self.class(Class::default());
            self.pieces.extend([Piece::Bar, nothing]);
        }
        if height > MAX_HEIGHT { self.too_deep() } else { Ok(element) }
    }

    /// Reads the name of a group, or flags, after `(?`.
    fn extension(&mut self, start: &'p str) -> Result<(), String> {
        if self.consume("P<") || self.consume("<") {
            let Some((name, rest)) = self.rest.split_once('>') else {
                return Err(parse_error("invalid named capture", start));
            };
            self.rest = rest;
            let is_word = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            return if is_word { self.open() } else { self.error_since("invalid named capture", start) };
        }
        let mut flags = self.flags;
        let mut enables = true;
        let mut last = None;
        loop {
            let letter = self.next();
            match letter {
                Some('i') => flags.ignores_case = enables,
                Some('m') => flags.is_multiline = enables,
                Some('s') => flags.dot_matches_newline = enables,
                Some('U') => flags.is_lazy = enables,
                Some('-') if enables => enables = false,
                Some(end @ (':' | ')')) if last != Some('-') => {
                    if end == ':' {
                        self.open()?;
                    }
                    self.flags = flags;
                    return Ok(());
                }
                _ => return self.error_since("invalid or unsupported Perl syntax", start),
            }
            last = letter;
        }
    }

    /// Reads a class after its opening bracket.
    fn brackets(&mut self, start: &'p str) -> Result<(), String> {
        let is_negated = self.consume("^");
        let mut ranges = Vec::new();
        let mut is_first = true;
        // A `]` in first position is a literal.
        while is_first || !self.consume("]") {
            is_first = false;
            let class = match self.named_class()? {
                None => self.escaped_class()?,
                named => named,
            };
            let class = match class {
                Some(class) => class,
                None => self.range(start)?,
            };
            ranges.extend(class.ranges());
        }
        let class = Class::new(ranges);
        self.push_class(if is_negated { class.negated() } else { class });
        Ok(())
    }

    /// Reads a character or a range in the class that begins at `class`.
    fn range(&mut self, class: &str) -> Result<Class, String> {
        let start = self.rest;
        let first = self.character(class)?;
        let is_range = !matches!(self.rest.as_bytes(), [b'-'] | [b'-', b']', ..]) && self.consume("-");
        let last = if is_range { self.character(class)? } else { first };
        if last < first {
            return self.error_since("invalid character class range", start);
        }
        self.fold_and_negate(Class::new(vec![(first, last)]), false)
    }

    /// Reads a class such as `[:alpha:]`, if there is one.
    fn named_class(&mut self) -> Result<Option<Class>, String> {
        let start = self.rest;
        let Some(after) = start.strip_prefix("[:") else { return Ok(None) };
        let Some((name, rest)) = after.split_once(":]") else { return self.spend(after.len()).map(|()| None) };
        self.rest = rest;
        match Class::ascii(name.strip_prefix('^').unwrap_or(name)) {
            Some(class) => self.fold_and_negate(class, name.starts_with('^')).map(Some),
            None => self.error_since("invalid character class range", start),
        }
    }

    /// Reads a class such as `\d` or `\p{Greek}`, if there is one.
    fn escaped_class(&mut self) -> Result<Option<Class>, String> {
        let start = self.rest;
        let &[b'\\', letter, ..] = start.as_bytes() else { return Ok(None) };
        let is_negated = letter.is_ascii_uppercase();
        if let Some(class) = Class::perl(letter.to_ascii_lowercase().into()) {
            self.rest = &start[2..];
            return self.fold_and_negate(class, is_negated).map(Some);
        }
        if !matches!(letter, b'p' | b'P') {
            return Ok(None);
        }
        self.rest = &start[2..];
        let name = if self.next() == Some('{') {
            let (name, rest) = self.rest.split_once('}').unwrap_or_default();
            self.rest = rest;
            name
        } else {
            &start[2..start.len() - self.rest.len()]
        };
        if !self.builds_classes && Class::is_unicode(name.strip_prefix('^').unwrap_or(name)) {
            return Ok(Some(Class::default()));
        }
        self.spend(UNICODE_CLASS_STEPS)?;
        match Class::unicode(name.strip_prefix('^').unwrap_or(name)) {
            Some(class) => self.fold_and_negate(class, is_negated != name.starts_with('^')).map(Some),
            None => self.error_since("invalid character class range", start),
        }
    }

    /// Reads a character, which can be escaped. If the pattern ends, the class that begins at `class` is unclosed.
    fn character(&mut self, class: &str) -> Result<u32, String> {
        let start = self.rest;
        let first = self.next().ok_or_else(|| parse_error("missing closing ]", class))?;
        if first != '\\' {
            return Ok(first.into());
        }
        let escaped = self.next().ok_or_else(|| parse_error("trailing backslash at end of expression", ""))?;
        let found = match escaped {
            'a' => Some(0x07),
            'f' => Some(0x0c),
            'n' => Some(0x0a),
            'r' => Some(0x0d),
            't' => Some(0x09),
            'v' => Some(0x0b),
            'x' => self.hexadecimal(),
            '0'..='7' => {
                let more = self.rest.bytes().take(2).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
                self.rest = &self.rest[more..];
                // A single digit would be a backreference.
                u32::from_str_radix(&start[1..2 + more], 8).ok().filter(|_| escaped == '0' || more > 0)
            }
            _ => (escaped.is_ascii() && !escaped.is_ascii_alphanumeric()).then_some(escaped.into()),
        };
        found.map_or_else(|| self.error_since("invalid escape sequence", start), Ok)
    }

    /// Reads the digits after `\x`.
    fn hexadecimal(&mut self) -> Option<u32> {
        if !self.consume("{") {
            let high = self.next()?;
            let low = self.next()?;
            return Some(high.to_digit(16)? * 16 + low.to_digit(16)?);
        }
        let mut code = self.next()?.to_digit(16)?;
        while !self.consume("}") {
            code = Some(code * 16 + self.next()?.to_digit(16)?).filter(|code| *code <= char::MAX.into())?;
        }
        Some(code)
    }
}
