//! Parses the untrusted JSON of models, datasets, tables and requests, within a bound on memory.
//!
//! A limit on the file's size is not enough, because a document of tiny objects parses to a tree
//! that is a hundred times as large as its text. So the tree's size is estimated first, from the
//! document's punctuation.

use std::io::{self, BufReader, Read};

use serde::de::{DeserializeOwned, Error as _};

// What `serde_json::Value` allocates, in bytes. An object has a node for eleven members, an array
// has room for four values, and both are on average half empty when they are larger.
const OBJECT_BYTES: usize = 640;
const ARRAY_BYTES: usize = 128;
const SLOT_BYTES: usize = 64;
const STRING_BYTES: usize = 32;

/// The top-level key of a [`JsonKind::Table`] whose value takes no memory.
const SKIPPED_KEY: &[u8] = b"parts";
const TOO_LARGE: &str = "it has too many values, which would need too much memory";

/// The kinds of JSON documents, each with a bound of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonKind {
    /// The settings of a model or of a dataset, which may name 100,000 classes or tensors.
    Settings,
    /// A tokenizer. SigLIP 2 has 256,000 tokens, and 580,000 pairs of them.
    Tokenizer,
    /// A table's manifest or lease file. The manifest's list `parts` has no bound, so the parsed
    /// type must skip it without buffering it.
    Table,
    /// The body of an HTTP request or response, or a message of a subprocess.
    Message,
    /// The embeddings of 1,000 labels, with up to 8,192 dimensions.
    Embeddings,
    /// A line of a table in JSON Lines. The parsed type must skip the values of the columns.
    Row,
    /// Annotations in the COCO format. The parsed type must keep a fixed number of values of each
    /// image or box, and skip the others, such as masks. COCO's training set is a quarter as large
    /// as the bound.
    Annotations,
}

impl JsonKind {
    fn tree_bytes_max(self) -> u64 {
        match self {
            JsonKind::Table | JsonKind::Message | JsonKind::Row => 32 << 20,
            JsonKind::Settings => 192 << 20,
            JsonKind::Tokenizer => 320 << 20,
            JsonKind::Embeddings => 640 << 20,
            JsonKind::Annotations => 4 << 30,
        }
    }

    /// Returns the nesting depth beyond which values take no memory.
    fn depth_kept(self) -> usize {
        match self {
            JsonKind::Row => 1,
            JsonKind::Annotations => 2,
            _ => usize::MAX,
        }
    }
}

/// Parses an untrusted `document`.
///
/// # Errors
/// The document is not a `T`, or parsing it might need more memory than its `kind` allows.
pub fn parse<T: DeserializeOwned>(document: &[u8], kind: JsonKind) -> serde_json::Result<T> {
    let mut estimate = Estimate::new(kind);
    estimate.scan(document);
    if estimate.is_too_large() {
        return Err(serde_json::Error::custom(TOO_LARGE));
    }
    serde_json::from_slice(document)
}

/// Parses an untrusted `document` without holding its text, whose size counts toward the bound.
///
/// # Errors
/// As for [`parse`]. A document that cannot be read or is too large gives an I/O error.
pub fn read<T: DeserializeOwned>(document: impl Read, kind: JsonKind) -> serde_json::Result<T> {
    serde_json::from_reader(BufReader::new(Bounded { document, estimate: Estimate::new(kind) }))
}

/// A reader that fails before it returns more text than the parser may have.
struct Bounded<R> {
    document: R,
    estimate: Estimate,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.document.read(buffer)?;
        self.estimate.scan(&buffer[..count]);
        // The parser may keep any of this text, in strings.
        self.estimate.bytes += count as u64;
        if self.estimate.is_too_large() { Err(io::Error::other(TOO_LARGE)) } else { Ok(count) }
    }
}

/// The memory of a parsed document so far, without the characters of its strings. If the document
/// is malformed, the estimate covers what a parser reads before it fails.
struct Estimate {
    kind: JsonKind,
    bytes: u64,
    depth: usize,
    position: Position,
    /// The start of the last string, which suffices to tell it from [`SKIPPED_KEY`].
    last_string: Vec<u8>,
    /// Whether the value of [`SKIPPED_KEY`] is being scanned.
    is_skipping: bool,
}

#[derive(Clone, Copy)]
enum Position {
    OutsideStrings,
    InString,
    AfterBackslash,
}

impl Estimate {
    fn new(kind: JsonKind) -> Estimate {
        Estimate {
            kind,
            bytes: 0,
            depth: 0,
            position: Position::OutsideStrings,
            last_string: Vec::new(),
            is_skipping: false,
        }
    }

    fn is_too_large(&self) -> bool {
        self.bytes > self.kind.tree_bytes_max()
    }

    /// Adds the next `text` of the document.
    fn scan(&mut self, text: &[u8]) {
        for &byte in text {
            match (self.position, byte) {
                (Position::OutsideStrings, _) => self.scan_outside_strings(byte),
                (Position::InString, b'"') => self.position = Position::OutsideStrings,
                (Position::InString, b'\\') => self.extend_string(byte, Position::AfterBackslash),
                _ => self.extend_string(byte, Position::InString),
            }
        }
    }

    fn extend_string(&mut self, byte: u8, next: Position) {
        self.position = next;
        if self.last_string.len() <= SKIPPED_KEY.len() {
            self.last_string.push(byte);
        }
    }

    fn scan_outside_strings(&mut self, byte: u8) {
        let is_kept = self.depth <= self.kind.depth_kept();
        let bytes = match byte {
            b'"' => {
                self.position = Position::InString;
                self.last_string.clear();
                STRING_BYTES
            }
            b'{' | b'[' => {
                self.depth += 1;
                if byte == b'{' { OBJECT_BYTES } else { ARRAY_BYTES }
            }
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                return;
            }
            b':' | b',' => {
                if self.depth == 1 && self.kind == JsonKind::Table {
                    self.is_skipping = byte == b':' && self.last_string == SKIPPED_KEY;
                }
                SLOT_BYTES
            }
            _ => return,
        };
        if is_kept && !self.is_skipping {
            self.bytes += bytes as u64;
        }
    }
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

    #[test]
    fn a_stream_is_bounded_in_its_shallow_values_and_in_its_text() {
        let accepts = |document: &str| {
            let result = read::<IgnoredAny>(document.as_bytes(), JsonKind::Row);
            result.inspect_err(|error| assert!(error.to_string().contains(TOO_LARGE))).is_ok()
        };
        let flood = "{},".repeat(50_000);
        assert!(accepts(&format!("[[{flood}0]]")));
        assert!(!accepts(&format!("[{flood}0]")));
        // These values alone stay 1 MiB below the bound.
        let values = "{},".repeat((31 << 20) / (OBJECT_BYTES + SLOT_BYTES));
        assert!(accepts(&format!("[{values}0]")));
        assert!(!accepts(&format!("[{values}\"{}\"]", "a".repeat(1 << 20))));
    }

    #[test]
    fn the_largest_real_documents_fit_their_bounds() {
        let fits = |kind, start: &str, element: &str, count: u64| {
            let mut estimate = Estimate::new(kind);
            estimate.scan(start.as_bytes());
            let before = estimate.bytes;
            estimate.scan(element.as_bytes());
            (estimate.bytes - before + element.len() as u64) * count < kind.tree_bytes_max()
        };
        // LVIS has more images and boxes than COCO, and longer polygons.
        let polygon = "123.45,".repeat(120);
        let annotation = format!(r#"{{"segmentation": [[{polygon}0]], "bbox": [1, 2, 3, 4]}},"#);
        assert!(fits(JsonKind::Annotations, r#"{"annotations": ["#, &annotation, 1_400_000));
        let embedding = format!("[{}0],", "0,".repeat(8_191));
        assert!(fits(JsonKind::Embeddings, r#"{"embeddings": ["#, &embedding, 1_000));
    }
}
