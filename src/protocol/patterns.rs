//! Natural sort order (`lenet2` before `lenet10`) and dataset patterns for SDFS file names.

use std::cmp::Ordering;

/// Compares two names in natural order.
///
/// Runs of ASCII digits compare as numbers of any length, and everything else compares bytewise.
/// The order is total: names that differ only in leading zeros fall back to byte order.
pub fn compare_natural(left: impl AsRef<[u8]>, right: impl AsRef<[u8]>) -> Ordering {
    let mut a = left.as_ref();
    let mut b = right.as_ref();
    while let (Some(&x), Some(&y)) = (a.first(), b.first()) {
        let order = if x.is_ascii_digit() && y.is_ascii_digit() {
            let (first, rest_a) = split_number(a);
            let (second, rest_b) = split_number(b);
            a = rest_a;
            b = rest_b;
            // Without leading zeros, the longer number is the larger one. Nothing is parsed, so
            // nothing can overflow.
            (first.len().cmp(&second.len())).then_with(|| first.cmp(second))
        } else {
            a = &a[1..];
            b = &b[1..];
            x.cmp(&y)
        };
        if order.is_ne() {
            return order;
        }
    }
    (a.len().cmp(&b.len())).then_with(|| left.as_ref().cmp(right.as_ref()))
}

/// Splits `text` into its leading digits, stripped of leading zeros, and the remainder.
fn split_number(text: &[u8]) -> (&[u8], &[u8]) {
    let digit = |byte: &&u8| byte.is_ascii_digit();
    let end = text.iter().take_while(digit).count();
    let zeros = text[..end].iter().take_while(|byte| **byte == b'0').count();
    (&text[zeros..end], &text[end..])
}

/// A dataset pattern: `DIR/STEM.EXT` matches the names `DIR/STEM*.EXT`.
///
/// The wildcard may be empty or contain `/`. A pattern without an extension matches by prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pattern<'a> {
    stem: &'a str,
    extension: &'a str,
}

impl<'a> Pattern<'a> {
    /// Parses `dataset`. The extension starts at the last dot of the last path component.
    pub fn new(dataset: &'a str) -> Pattern<'a> {
        let component = dataset.rfind('/').map_or(0, |slash| slash + 1);
        let dot = dataset[component..].rfind('.').map(|dot| component + dot);
        let (stem, extension) = dataset.split_at(dot.unwrap_or(dataset.len()));
        Pattern { stem, extension }
    }

    /// Returns everything before the extension, including directories.
    pub fn stem(&self) -> &'a str {
        self.stem
    }

    /// Returns the extension with its dot, or an empty string if there is none.
    pub fn extension(&self) -> &'a str {
        self.extension
    }

    /// Parses the part of `name` between stem and extension as a number without leading zeros.
    ///
    /// Sorting such names by this number yields their natural order.
    pub fn number(&self, name: &str) -> Option<u64> {
        let rest = name.strip_prefix(self.stem)?;
        let digits = rest.strip_suffix(self.extension)?;
        let plain = digits.bytes().all(|byte| byte.is_ascii_digit());
        let zeros = digits.len() > 1 && digits.starts_with('0');
        // 19 digits always fit in a `u64`.
        (plain && !zeros && digits.len() <= 19).then(|| digits.parse().ok())?
    }

    /// Returns whether `name` matches. Stem and extension must not overlap in it.
    pub fn matches(&self, name: &str) -> bool {
        name.strip_prefix(self.stem).is_some_and(|rest| rest.ends_with(self.extension))
    }
}

#[cfg(test)]
mod tests;
