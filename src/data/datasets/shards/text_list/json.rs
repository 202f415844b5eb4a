//! A view of JSON text that builds no tree.
//!
//! A `serde_json::Value` takes up to 80 times the size of its text, sorts the keys, may be off in
//! the last digit of a float, and rejects the `NaN` and `Infinity` that Python writes.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use crate::content::LineError;

/// The maximum nesting depth of arrays and objects.
const DEPTH_MAX: usize = 64;
const WORDS: [&str; 6] = ["null", "true", "false", "NaN", "Infinity", "-Infinity"];

/// The text of one valid value, without spaces around it.
#[derive(Clone, Copy)]
pub(super) struct Json<'a>(&'a str);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum JsonKind {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

impl<'a> Json<'a> {
    pub(super) const NULL: Json<'static> = Json("null");

    pub(super) fn parse(mut text: &'a str) -> Result<Json<'a>, LineError> {
        let value = take_value(&mut text, 0)?;
        if text.trim_ascii().is_empty() { Ok(value) } else { Err(LineError::NotJson) }
    }

    pub(super) fn kind(self) -> JsonKind {
        match self.0.as_bytes()[0] {
            b'n' => JsonKind::Null,
            b't' | b'f' => JsonKind::Boolean,
            b'"' => JsonKind::String,
            b'[' => JsonKind::Array,
            b'{' => JsonKind::Object,
            _ => JsonKind::Number,
        }
    }

    /// Returns the value as it is written.
    pub(super) fn source(self) -> &'a str {
        self.0
    }

    /// Returns the unescaped content of a string, or the JSON text of any other value. Fails if a
    /// string has an unpaired UTF-16 surrogate.
    pub(super) fn text(self) -> Result<Cow<'a, str>, LineError> {
        match self.kind() {
            JsonKind::String if self.0.contains('\\') => {
                serde_json::from_str(self.0).map(Cow::Owned).map_err(|_| LineError::NotUtf8)
            }
            JsonKind::String => Ok(self.0[1..self.0.len() - 1].into()),
            _ => Ok(self.0.into()),
        }
    }

    /// Iterates over the elements of an array. Other values have none.
    pub(super) fn elements(self) -> impl Iterator<Item = Json<'a>> {
        self.children('[')
    }

    /// Iterates over the keys and values of an object. Other values have none.
    pub(super) fn members(self) -> impl Iterator<Item = (Cow<'a, str>, Json<'a>)> {
        let mut children = self.children('{');
        std::iter::from_fn(move || {
            let key = children.next()?;
            Some((key.text().unwrap_or(key.0.into()), children.next()?))
        })
    }

    fn children(self, bracket: char) -> impl Iterator<Item = Json<'a>> {
        let mut rest = self.0.strip_prefix(bracket).unwrap_or_default();
        std::iter::from_fn(move || {
            let child = take_value(&mut rest, 0).ok()?;
            // Skip the comma, colon or closing bracket, which valid JSON must have here.
            rest = &rest.trim_ascii_start()[1..];
            Some(child)
        })
    }
}

/// Removes one value from the start of `rest`.
fn take_value<'a>(rest: &mut &'a str, depth: usize) -> Result<Json<'a>, LineError> {
    let start = rest.trim_ascii_start();
    if take_mark(rest, '[') {
        take_children(rest, ']', depth + 1)?;
    } else if take_mark(rest, '{') {
        take_children(rest, '}', depth + 1)?;
    } else if let Some(after) = WORDS.iter().find_map(|word| start.strip_prefix(word)) {
        *rest = after;
    } else {
        let mut scalars = serde_json::Deserializer::from_str(start).into_iter::<IgnoredAny>();
        scalars.next().and_then(Result::ok).ok_or(LineError::NotJson)?;
        *rest = &start[scalars.byte_offset()..];
    }
    Ok(Json(&start[..start.len() - rest.len()]))
}

fn take_children(rest: &mut &str, closing: char, depth: usize) -> Result<(), LineError> {
    if depth > DEPTH_MAX {
        return Err(LineError::TooDeep(DEPTH_MAX));
    }
    let require = |is_valid: bool| is_valid.then_some(()).ok_or(LineError::NotJson);
    if take_mark(rest, closing) {
        return Ok(());
    }
    loop {
        if closing == '}' {
            require(take_value(rest, depth)?.kind() == JsonKind::String && take_mark(rest, ':'))?;
        }
        take_value(rest, depth)?;
        if !take_mark(rest, ',') {
            return require(take_mark(rest, closing));
        }
    }
}

/// Removes `mark` if it comes next, and returns whether it does.
fn take_mark(rest: &mut &str, mark: char) -> bool {
    let Some(after) = rest.trim_ascii_start().strip_prefix(mark) else { return false };
    *rest = after;
    true
}
