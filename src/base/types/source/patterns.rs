//! Natural sort order (`lenet2` before `lenet10`) and dataset patterns for SDFS file names.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Compares two names in natural order.
///
/// Runs of ASCII digits compare as numbers of any length, and everything else compares bytewise.
/// The order is total: names that differ only in leading zeros fall back to byte order.
pub fn compare_natural(left: impl AsRef<[u8]>, right: impl AsRef<[u8]>) -> Ordering {
    let mut a = left.as_ref();
    let mut b = right.as_ref();
    // Most names first differ outside a number, or in numbers of equal width. That byte then
    // decides.
    if let Some(at) = a.iter().zip(b).position(|(x, y)| x != y)
        && count_digits(&a[at..]) == count_digits(&b[at..])
    {
        return a[at].cmp(&b[at]);
    }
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

fn count_digits(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Splits `text` into its leading digits, stripped of leading zeros, and the remainder.
fn split_number(text: &[u8]) -> (&[u8], &[u8]) {
    let end = count_digits(text);
    let zeros = text[..end].iter().take_while(|byte| **byte == b'0').count();
    (&text[zeros..end], &text[end..])
}

/// Why a dataset name selects no SDFS files. A name is tried as a pattern if no uploaded dataset
/// has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PatternError {
    /// The name is not a valid [`Pattern`].
    #[error(
        "no dataset is named {0:?}, and a pattern needs an extension, a `*` or a final `/`: \
         `datasets` lists the names"
    )]
    NotAPattern(String),
    /// The name is a pattern that matches no file.
    #[error("dataset {0:?} matches no file in SDFS: `ls` lists the files")]
    NoMatch(String),
}

/// A pattern for SDFS file names. A wildcard matches any text, which may be empty or contain `/`.
///
/// | written | matches |
/// |---|---|
/// | `cat*` | `cat*` |
/// | `cat.jpg` | `cat*.jpg` |
/// | `cats/` | `cats/*` |
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern<'a> {
    prefix: &'a str,
    /// The texts between the wildcards.
    infixes: Vec<&'a str>,
    suffix: &'a str,
}

impl<'a> Pattern<'a> {
    /// Parses `text`. The extension starts at the last dot of the last path component.
    ///
    /// # Errors
    /// `text` has no extension, `*` or final `/`. Such a word is more likely a mistyped name.
    pub fn new(text: &'a str) -> Result<Pattern<'a>, PatternError> {
        let mut parts: Vec<&str> = text.split('*').collect();
        if text.ends_with('/') {
            parts.push("");
        }
        if let [prefix, infixes @ .., suffix] = &parts[..] {
            return Ok(Pattern { prefix, infixes: infixes.into(), suffix });
        }
        match text.rfind('.').map(|dot| text.split_at(dot)) {
            Some((prefix, suffix)) if suffix != "." && !suffix.contains('/') => {
                Ok(Pattern { prefix, infixes: Vec::new(), suffix })
            }
            _ => Err(PatternError::NotAPattern(text.into())),
        }
    }

    /// Returns the text before the first wildcard.
    pub fn prefix(&self) -> &'a str {
        self.prefix
    }

    /// Returns the text after the last wildcard.
    pub fn suffix(&self) -> &'a str {
        self.suffix
    }

    /// Parses the part of `name` between prefix and suffix as a number without leading zeros.
    ///
    /// Sorting such names by this number yields their natural order.
    pub fn number(&self, name: &str) -> Option<u64> {
        let digits = self.middle(name)?;
        let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
        let has_leading_zero = digits.len() > 1 && digits.starts_with('0');
        // 19 digits always fit in a `u64`.
        if !is_number || has_leading_zero || digits.len() > 19 {
            return None;
        }
        digits.parse().ok()
    }

    /// Returns whether `name` matches.
    pub fn matches(&self, name: &str) -> bool {
        // The first occurrence of an infix leaves the most room for the others.
        let Some(mut rest) = self.middle(name) else { return false };
        for infix in &self.infixes {
            let Some((_, after)) = rest.split_once(infix) else { return false };
            rest = after;
        }
        true
    }

    fn middle<'n>(&self, name: &'n str) -> Option<&'n str> {
        name.strip_prefix(self.prefix)?.strip_suffix(self.suffix)
    }
}

/// Shows the pattern with its implicit wildcard written out: `cat.jpg` becomes `cat*.jpg`.
impl fmt::Display for Pattern<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(&[&[self.prefix], &self.infixes[..], &[self.suffix]].concat().join("*"))
    }
}

#[cfg(test)]
mod tests;
