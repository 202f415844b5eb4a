//! Parses the values of options, and formats error messages.

use std::num::NonZero;
use std::str::FromStr;

/// Returns the first `chars_max` characters of `text`, and an ellipsis if it has more.
pub fn shorten(text: &str, chars_max: usize) -> String {
    let start = String::from_iter(text.chars().take(chars_max));
    if start == text { start } else { start + "…" }
}

/// Parses a count. Clap's own range check would print Rust's range syntax.
///
/// # Errors
/// `word` is not a positive integer, or is too large for `T`.
pub fn positive<T: FromStr>(word: &str) -> Result<T, &'static str> {
    let is_positive = word.parse::<NonZero<u64>>().is_ok();
    word.parse().ok().filter(|_| is_positive).ok_or("expected a positive integer")
}

/// Joins `items` with commas.
pub fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(T::to_string).collect();
    items.join(", ")
}
