//! Parses the untrusted JSON of models, datasets and tables, within a bound on memory.
//!
//! A limit on the file's size is not enough, because a document of tiny objects parses to a tree
//! that is a hundred times as large as its text. So the tree's size is estimated first, from the
//! document's punctuation.

use serde::de::{DeserializeOwned, Error as _};

// What `serde_json::Value` allocates, in bytes. An object has a node for eleven members, an array
// has room for four values, and both are on average half empty when they are larger.
const OBJECT_BYTES: usize = 640;
const ARRAY_BYTES: usize = 128;
const SLOT_BYTES: usize = 64;
const STRING_BYTES: usize = 32;

/// The kinds of JSON documents, each with a bound of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonKind {
    /// The settings of a model or of a dataset, which may name 100,000 classes or tensors.
    Settings,
    /// A tokenizer. SigLIP 2 has 256,000 tokens, and 580,000 pairs of them.
    Tokenizer,
    /// The manifest or the lease of a table. The manifest's list `parts` has no bound, so the
    /// parsed type must skip it without buffering it.
    Table,
}

impl JsonKind {
    fn tree_bytes_max(self) -> usize {
        match self {
            JsonKind::Settings => 192 << 20,
            JsonKind::Tokenizer => 320 << 20,
            JsonKind::Table => 32 << 20,
        }
    }

    /// Returns the top-level key whose value takes no memory.
    fn skipped_key(self) -> Option<&'static [u8]> {
        (self == JsonKind::Table).then_some(b"parts")
    }
}

/// Parses an untrusted `document`.
///
/// # Errors
/// The document is not a `T`, or parsing it might need more memory than its `kind` allows.
pub fn parse<T: DeserializeOwned>(document: &[u8], kind: JsonKind) -> serde_json::Result<T> {
    if estimate_tree_bytes(document, kind.skipped_key()) > kind.tree_bytes_max() {
        let reason = "the file has too many values, which would need too much memory";
        return Err(serde_json::Error::custom(reason));
    }
    serde_json::from_slice(document)
}

/// Estimates the memory of the parsed `document`, without the characters of its strings. If the
/// document is malformed, the estimate covers what a parser reads before it fails.
fn estimate_tree_bytes(document: &[u8], skipped_key: Option<&[u8]>) -> usize {
    let mut total = 0;
    let mut depth = 0_usize;
    let mut last_string = None;
    let mut is_skipping = false;
    let mut rest = document;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        let bytes = match byte {
            b'"' => {
                let (string, after) = split_string(rest);
                last_string = Some(string);
                rest = after;
                STRING_BYTES
            }
            b'{' | b'[' => {
                depth += 1;
                if *byte == b'{' { OBJECT_BYTES } else { ARRAY_BYTES }
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                0
            }
            b':' | b',' => {
                if depth == 1 {
                    is_skipping =
                        *byte == b':' && skipped_key.is_some() && last_string == skipped_key;
                }
                SLOT_BYTES
            }
            _ => 0,
        };
        if !is_skipping {
            total += bytes;
        }
    }
    total
}

/// Splits the `text` after an opening quote into the string's content and what follows the string.
fn split_string(text: &[u8]) -> (&[u8], &[u8]) {
    let mut end = 0;
    while let Some(byte) = text.get(end) {
        match byte {
            b'"' => return (&text[..end], &text[end + 1..]),
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    (text, &[])
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;

    #[test]
    fn only_strings_and_the_list_of_parts_may_be_large() {
        let flood = format!("[{}0]", "[[0]],".repeat(200_000));
        let accepts = |document: &str| {
            parse::<IgnoredAny>(document.replace("FLOOD", &flood).as_bytes(), JsonKind::Table)
                .is_ok()
        };
        assert!(accepts(r#"{"a": "\"FLOOD", "parts": FLOOD, "b": 1}"#));
        for document in [
            r#"{"notes": FLOOD}"#,
            r#"{"a": "\\", "notes": FLOOD}"#,
            r#"{"parts": [], "notes": FLOOD}"#,
            r#"{"notes": {"parts": FLOOD}}"#,
            r#"["parts", FLOOD]"#,
        ] {
            assert!(!accepts(document), "{document}");
        }
    }
}
