//! `resource.Quantity`: fixed-point numbers with a suffix (`500m`, `1Gi`, `2e3`), and their canonical form.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;

/// The kind of suffix with which a quantity is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    DecimalSi,
    BinarySi,
    DecimalExponent,
}

/// The number `digits` × 10^`exponent`. Fractions of a billionth are rounded away from zero, as in upstream's parser,
/// and so are significant digits beyond the 36th.
///
/// The split into digits and exponent matches upstream's, because CEL exposes it: `1000m` isn't an integer there.
#[derive(Debug, Clone, Copy)]
pub struct Quantity {
    digits: i128,
    exponent: i32,
    /// Whether upstream holds it as a decimal of arbitrary precision, and not in 64 bits.
    is_wide: bool,
    format: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Form,
    #[error("unable to parse quantity's suffix")]
    Suffix,
    #[error("unable to parse numeric part of quantity")]
    Number,
}

const NANO_EXPONENT: i32 = -9;
/// The number of significant digits that are kept. The sum of two such numbers fits into 128 bits.
const MAX_DIGITS: usize = 36;

/// Decimal suffixes in steps of a thousand, starting with billionths.
const DECIMAL_SUFFIXES: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
const BINARY_SUFFIXES: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// The parts of a quantity's text.
struct Parts<'t> {
    negative: bool,
    has_digits: bool,
    /// The digits before the point, without leading zeros.
    whole: &'t str,
    fraction: &'t str,
    suffix: &'t str,
}

fn split(text: &str) -> Result<Parts<'_>, ParseError> {
    let bytes = text.as_bytes();
    let digits = |from: usize| bytes[from..].iter().take_while(|b| b.is_ascii_digit()).count() + from;
    let negative = bytes.first() == Some(&b'-');
    let mut at = usize::from(matches!(bytes.first(), Some(b'-' | b'+')));
    at += bytes[at..].iter().take_while(|b| **b == b'0').count();
    let end = digits(at);
    let whole = &text[at..end];
    at = end;
    let mut fraction = "";
    if bytes.get(at) == Some(&b'.') {
        let end = digits(at + 1);
        fraction = &text[at + 1..end];
        at = end;
    }
    let suffix = &text[at..];
    at += bytes[at..].iter().take_while(|b| b"eEinumkKMGTP".contains(b)).count();
    at += usize::from(matches!(bytes.get(at), Some(b'-' | b'+')));
    if digits(at) != bytes.len() {
        return Err(ParseError::Form);
    }
    let has_digits = bytes[..bytes.len() - suffix.len()].iter().any(u8::is_ascii_digit);
    Ok(Parts { negative, has_digits, whole, fraction, suffix })
}

/// The multiplier of a suffix: a power of ten or of two.
enum Scale {
    Ten(i32),
    Two(u32),
}

fn scale(suffix: &str) -> Result<(Scale, Format), ParseError> {
    if let Some(index) = DECIMAL_SUFFIXES.iter().position(|name| *name == suffix) {
        return Ok((Scale::Ten(index as i32 * 3 - 9), Format::DecimalSi));
    }
    if let Some(index) = BINARY_SUFFIXES.iter().position(|name| *name == suffix) {
        return Ok((Scale::Two(index as u32 * 10), Format::BinarySi));
    }
    let exponent = suffix.strip_prefix(['e', 'E']).ok_or(ParseError::Suffix)?;
    let exponent = exponent.parse().map_err(|_| ParseError::Suffix)?;
    Ok((Scale::Ten(exponent), Format::DecimalExponent))
}

fn power_of_ten(exponent: u32) -> i128 {
    10i128.checked_pow(exponent).unwrap_or(i128::MAX)
}

/// Multiplies by a power of ten, and rounds away from zero. Saturates.
fn shifted(digits: i128, places: i64) -> i128 {
    let factor = power_of_ten(u32::try_from(places.unsigned_abs()).unwrap_or(u32::MAX));
    let magnitude = if places >= 0 { digits.abs().saturating_mul(factor) } else { digits.abs() / factor };
    (magnitude + i128::from(places < 0 && digits % factor != 0)) * digits.signum()
}

impl Parts<'_> {
    /// Whether upstream's parser holds the number in 64 bits.
    fn is_narrow(&self, scale: &Scale) -> bool {
        // An empty integer part counts as one zero.
        let count = self.whole.len().max(1) + self.fraction.len();
        match *scale {
            Scale::Ten(exponent) => {
                count <= 18 && i64::from(exponent) - self.fraction.len() as i64 >= NANO_EXPONENT.into()
            }
            // Upstream's estimate: ten bits add three decimal digits.
            Scale::Two(exponent) => self.fraction.is_empty() && count + exponent as usize * 3 / 10 < 15,
        }
    }

    /// Returns the magnitude as digits and a power of ten, rounded up to [`MAX_DIGITS`].
    fn magnitude(&self, scale: &Scale) -> (i128, i64) {
        let (factor, exponent) = match *scale {
            Scale::Ten(exponent) => (1, exponent),
            Scale::Two(exponent) => (1 << exponent, 0),
        };
        let mut exponent = i64::from(exponent) - self.fraction.len() as i64;
        // A long multiplication from the right, because the product can exceed 128 bits.
        let written = self.whole.bytes().chain(self.fraction.bytes()).rev().map(|digit| u64::from(digit - b'0'));
        let mut product = Vec::new();
        let mut carry = 0u64;
        // The extra zeros flush the carry, which has at most 20 digits.
        for digit in written.chain([0; 20]) {
            carry += digit * factor;
            product.push((carry % 10) as u8);
            carry /= 10;
        }
        let length = product.iter().rposition(|digit| *digit != 0).map_or(0, |last| last + 1);
        let (dropped, kept) = product[..length].split_at(length.saturating_sub(MAX_DIGITS));
        exponent += dropped.len() as i64;
        let digits = kept.iter().rev().fold(0, |n, digit| n * 10 + i128::from(*digit));
        (digits + i128::from(dropped.iter().any(|digit| *digit != 0)), exponent)
    }
}

impl Quantity {
    pub fn parse(text: &str) -> Result<Quantity, ParseError> {
        if text.is_empty() {
            return Err(ParseError::Form);
        }
        let parts = split(text)?;
        let (scale, format) = scale(parts.suffix)?;
        let magnitude = if parts.is_narrow(&scale) {
            let written = parts.whole.bytes().chain(parts.fraction.bytes());
            let digits = written.fold(0, |n, digit| n * 10 + i128::from(digit - b'0'));
            let (digits, exponent) = match scale {
                Scale::Ten(exponent) => (digits, exponent - parts.fraction.len() as i32),
                Scale::Two(exponent) => (digits << exponent, 0),
            };
            Quantity { digits, exponent, is_wide: false, format }
        } else if parts.has_digits {
            Quantity::wide(parts.magnitude(&scale), format)
        } else {
            return Err(ParseError::Number);
        };
        Ok(if parts.negative { Quantity { digits: -magnitude.digits, ..magnitude } } else { magnitude })
    }

    /// Creates a non-negative quantity as upstream's arbitrary-precision parser does.
    fn wide((digits, exponent): (i128, i64), format: Format) -> Quantity {
        let exponent = exponent.clamp(i32::MIN.into(), i32::MAX.into()) as i32;
        let exact = Quantity { digits, exponent, is_wide: true, format };
        let rounded = exact.with_exponent(exact.least_exponent().max(NANO_EXPONENT));
        let largest = Quantity { is_wide: true, ..Quantity::new(i64::MAX, format) };
        // Binary suffixes can't express values below one. Larger values are capped.
        match format {
            Format::BinarySi if rounded > largest => largest,
            Format::BinarySi if digits != 0 && rounded < Quantity::new(1, format) => {
                Quantity { format: Format::DecimalSi, ..rounded }
            }
            _ => rounded,
        }
    }

    pub fn new(units: i64, format: Format) -> Quantity {
        Quantity { digits: units.into(), exponent: 0, is_wide: false, format }
    }

    /// The value in units of a power of ten, rounded away from zero. Saturates.
    fn scaled(&self, exponent: i32) -> i128 {
        shifted(self.digits, i64::from(self.exponent) - i64::from(exponent))
    }

    fn with_exponent(self, exponent: i32) -> Quantity {
        Quantity { digits: self.scaled(exponent), exponent, ..self }
    }

    /// The least exponent with which the value has at most [`MAX_DIGITS`] digits.
    fn least_exponent(&self) -> i32 {
        let places = self.digits.abs().checked_ilog10().map(|places| places as i32 + 1);
        places.map_or(i32::MIN, |places| self.exponent.saturating_add(places - MAX_DIGITS as i32))
    }

    /// The value in billionths. Saturates at about 1.7e29 units.
    pub fn nanos(&self) -> i128 {
        self.scaled(NANO_EXPONENT)
    }

    pub fn is_zero(&self) -> bool {
        self.digits == 0
    }

    pub fn signum(&self) -> i32 {
        self.digits.signum() as i32
    }

    /// Returns the sum in the format of this quantity.
    pub fn plus(&self, other: &Quantity) -> Quantity {
        Quantity { format: self.format, ..*self + *other }
    }

    /// The value in whole units, rounded away from zero.
    pub fn value(&self) -> i64 {
        self.scaled(0).clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// The value in thousandths, rounded away from zero.
    pub fn milli_value(&self) -> i64 {
        self.scaled(-3).clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// Rounds away from zero to thousandths.
    pub fn round_up_milli(self) -> Quantity {
        self.with_exponent(self.exponent.max(-3))
    }

    /// Upstream's `AsInt64`. It is `None` for a quantity that is written with a fraction, such as `1.0` or `1.5Gi`.
    pub fn as_integer(&self) -> Option<i64> {
        i64::try_from(self.scaled(0)).ok().filter(|_| !self.is_wide && self.exponent >= 0)
    }

    /// Upstream's `AsApproximateFloat64`, with its rounding errors.
    pub fn as_float(&self) -> f64 {
        let float = |digits: i128, exponent: i64| format!("{digits}e{exponent}").parse().unwrap_or(f64::NAN);
        // Upstream has all digits of a wide number down to the billionths, where ours can end earlier.
        let is_truncated = self.is_wide && self.least_exponent() > NANO_EXPONENT;
        let exponent = i64::from(if is_truncated { NANO_EXPONENT } else { self.exponent });
        // `math.Pow10` combines the entries of two tables.
        let high = float(1, exponent / 32 * 32);
        let low = float(1, exponent.abs() % 32);
        float(self.digits, i64::from(self.exponent) - exponent) * if exponent < 0 { high / low } else { high * low }
    }
}

impl std::ops::Add for Quantity {
    type Output = Quantity;

    /// The sum has the format of the first quantity, unless that is zero.
    fn add(self, other: Quantity) -> Quantity {
        let format = if self.is_zero() { other.format } else { self.format };
        let is_wide = self.is_wide || other.is_wide;
        if !is_wide && (self.is_zero() || other.is_zero()) {
            return Quantity { format, ..if other.is_zero() { self } else { other } };
        }
        let exponent = self.exponent.min(other.exponent).max(self.least_exponent()).max(other.least_exponent());
        let a = self.scaled(exponent);
        let b = other.scaled(exponent);
        // At the largest exponent, the digits can't be scaled down. They must stay negatable.
        let sum = a.saturating_add(b).max(-i128::MAX);
        let overflows = [a, b, sum].into_iter().any(|digits| i64::try_from(digits).is_err());
        Quantity { digits: sum, exponent, is_wide: is_wide || overflows, format }
    }
}

impl std::ops::Sub for Quantity {
    type Output = Quantity;

    fn sub(self, other: Quantity) -> Quantity {
        self + Quantity { digits: -other.digits, ..other }
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Quantity) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Quantity) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Quantity) -> Ordering {
        // At most one of them saturates, and that one is further from zero.
        let exponent = self.exponent.min(other.exponent);
        self.scaled(exponent).cmp(&other.scaled(exponent))
    }
}

impl std::str::FromStr for Quantity {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Quantity, ParseError> {
        Quantity::parse(text)
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_zero() {
            return f.write_str("0");
        }
        let mut units = self.scaled(0);
        if self.format == Format::BinarySi && units.abs() >= 1024 && self.with_exponent(0) == *self {
            let mut step = 0;
            while units % 1024 == 0 && step + 1 < BINARY_SUFFIXES.len() {
                units /= 1024;
                step += 1;
            }
            return write!(f, "{units}{}", BINARY_SUFFIXES[step]);
        }
        let mut digits = self.digits;
        let mut exponent = i64::from(self.exponent);
        // A larger exponent couldn't be parsed again.
        while digits % 10 == 0 && exponent < i32::MAX.into() {
            digits /= 10;
            exponent += 1;
        }
        let zeros = "0".repeat(exponent.rem_euclid(3) as usize);
        let exponent = exponent - zeros.len() as i64;
        // Upstream drops a suffix that doesn't exist, and so prints 1000E as 1.
        let suffix = usize::try_from(exponent / 3 + 3).ok().and_then(|step| DECIMAL_SUFFIXES.get(step));
        match suffix.filter(|suffix| suffix.is_empty() || self.format != Format::DecimalExponent) {
            Some(suffix) => write!(f, "{digits}{zeros}{suffix}"),
            None => write!(f, "{digits}{zeros}e{exponent}"),
        }
    }
}

/// Returns the canonical form of a quantity. Short texts that need no rounding are returned unchanged even if they
/// aren't canonical (`1.234`, `01Ki`), because upstream caches the original text.
pub fn canonical(text: &str) -> Result<Cow<'_, str>, ParseError> {
    if text == "0" {
        return Ok(Cow::Borrowed(text));
    }
    if text.is_empty() {
        return Err(ParseError::Form);
    }
    let parts = split(text)?;
    let (scale, _) = scale(parts.suffix)?;
    let keeps_original_text = parts.is_narrow(&scale)
        && match scale {
            Scale::Ten(exponent) => {
                let places = exponent.saturating_sub(parts.fraction.len() as i32);
                let last = if parts.fraction.is_empty() { parts.whole } else { parts.fraction };
                let ends_with_three_zeros = match parts.fraction.len() {
                    1 | 2 => {
                        last.bytes().all(|b| b == b'0') && parts.whole.ends_with(&"00"[..3 - parts.fraction.len()])
                    }
                    _ => last.ends_with("000"),
                };
                places % 3 == 0 && !ends_with_three_zeros && !parts.whole.is_empty()
            }
            Scale::Two(_) => parts.whole.parse::<i64>().is_ok_and(|n| n & 7 != 0),
        };
    if keeps_original_text {
        return Ok(Cow::Borrowed(text));
    }

    // Most amounts of memory, such as `128Mi`, are canonical because no larger suffix fits.
    let is_bare_integer = parts.whole.len() + parts.suffix.len() == text.len();
    let is_narrow_binary = matches!(scale, Scale::Two(_)) && parts.is_narrow(&scale);
    if is_bare_integer && is_narrow_binary && parts.whole.parse::<i64>().is_ok_and(|n| n % 1024 != 0) {
        return Ok(Cow::Borrowed(text));
    }

    let canonical = Quantity::parse(text)?.to_string();
    Ok(if canonical == text { Cow::Borrowed(text) } else { Cow::Owned(canonical) })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sums_at_the_largest_exponent_saturate() {
        for text in ["1e2147483647", "-1e2147483647"] {
            let start = Quantity::parse(text).expect(text);
            let doubled = (0..200).fold(start, |sum, _| sum + sum);
            assert_eq!(doubled.signum(), start.signum());
        }
    }

    #[test]
    fn canonical_text_matches_upstream() {
        for (text, expected) in [
            ("0", "0"),
            ("0m", "0"),
            ("1024Mi", "1Gi"),
            ("0.5", "500m"),
            (".5", "500m"),
            ("1.5Gi", "1536Mi"),
            ("1000", "1k"),
            ("1500", "1500"),
            ("1000m", "1"),
            ("1e3", "1e3"),
            ("12e6", "12e6"),
            ("1000e3", "1e6"),
            ("100Mi", "100Mi"),
            ("1023", "1023"),
            ("512Ki", "512Ki"),
            ("0.5Ki", "512"),
            ("0.0001Ki", "102400u"),
            ("-1.5", "-1500m"),
            ("1.234", "1.234"),
            ("1.0", "1"),
            ("0.1n", "1n"),
            ("1Ei", "1Ei"),
            ("100Ei", "9223372036854775807"),
            ("1.", "1."),
            ("100e31", "1e33"),
            ("1000E", "1e21"),
            ("1000e2147483647", "10000e2147483646"),
            ("1e-2147483648", "1e-9"),
        ] {
            assert_eq!(canonical(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_quantities_are_rejected() {
        for (text, error) in [
            ("", ParseError::Form),
            ("abc", ParseError::Form),
            ("1 Gi", ParseError::Form),
            ("1Gii", ParseError::Suffix),
            ("1mm", ParseError::Suffix),
            ("1e", ParseError::Suffix),
            ("{}", ParseError::Form),
        ] {
            assert_eq!(Quantity::parse(text).err(), Some(error), "{text}");
            assert_eq!(canonical(text).err(), Some(error), "{text}");
        }
    }

    #[test]
    fn quantities_are_compared_added_and_rounded_up() {
        let of = |text: &str| Quantity::parse(text).expect(text);
        assert!(of("1Gi") > of("1G"));
        assert_eq!(of("1000m"), of("1"));
        assert!(of("1e40") > of("1e39") && of("-1e40") < of("1n") && of("1e40") + of("1n") > of("1e40"));
        assert_eq!((of("1Gi") + of("512Mi")).to_string(), "1536Mi");
        assert_eq!((of("1") - of("1500m")).to_string(), "-500m");
        assert_eq!(of("1500m").value(), 2);
        assert_eq!(of("-1500m").value(), -2);
        assert_eq!(of("1u").milli_value(), 1);
        assert_eq!(of("1u").round_up_milli().to_string(), "1m");
    }

    proptest! {
        #[test]
        fn printed_quantities_have_the_same_value(units in -10i64.pow(15)..10i64.pow(15), suffix in 0usize..17) {
            let names = ["", "m", "k", "M", "n", "u", "Ki", "Mi", "Gi", "e3", "E-2", "G", "T", ".5", ".25Ki", ".001", "Ti"];
            let text = format!("{units}{}", names[suffix]);
            let quantity = Quantity::parse(&text).expect("well-formed");
            let printed = canonical(&text).expect("well-formed");
            prop_assert_eq!(Quantity::parse(&printed).ok(), Some(quantity));
            // Binary quantities that aren't a multiple of 1024 are printed without a suffix, so they are parsed as
            // decimal the next time.
            if !names[suffix].ends_with('i') || printed.ends_with('i') {
                prop_assert_eq!(canonical(&printed).expect("well-formed"), &*printed);
            }
        }

        #[test]
        fn parser_never_panics(text in "[-+0-9.eEinumkKMGTPx]{0,12}") {
            prop_assert_eq!(Quantity::parse(&text).is_ok(), canonical(&text).is_ok());
        }
    }

    #[test]
    fn binary_multiples_of_eight_are_canonical_as_printed() {
        for number in ["0", "8", "08", "+8", "-8", "8.", "128", "1000", "1024", "1536", "2048"] {
            for suffix in &BINARY_SUFFIXES[1..] {
                let text = format!("{number}{suffix}");
                let printed = Quantity::parse(&text).map(|amount| amount.to_string());
                assert_eq!(canonical(&text).map(Cow::into_owned), printed, "{text}");
            }
        }
    }
}
