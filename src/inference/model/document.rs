//! Limits the memory that parsing a model's TOML and label files can take. A limit on the file size
//! is not enough: a document of tiny tables parses to a tree that is a hundred times as large as
//! its text. JSON has its own reader, [`dlc_types::encoding::json`].

/// The limit on the memory cost of parsing a TOML or label file, estimated as a weighted count of
/// its punctuation. It admits a manifest with the maximum number of labels and a linear head.
const COST_MAX: usize = 4 << 20;

/// A document has more values than any model needs.
#[derive(Debug, thiserror::Error)]
#[error("the file has too many values, which would need too much memory")]
pub struct TooManyValues;

/// Estimates the size of a document's tree from its punctuation, without parsing it.
///
/// # Errors
///
/// The tree might need more than a few hundred megabytes.
pub fn check_complexity(document: &[u8]) -> Result<(), TooManyValues> {
    // Each weight is the rough relative memory cost of what the character begins: a table or an
    // array costs much more than a plain value.
    let cost = |byte: &u8| match byte {
        b'{' => 16,
        // In a TOML key, each of these characters begins a table.
        b'[' | b'.' => 8,
        b',' | b'=' | b'\n' => 1,
        _ => 0,
    };
    if document.iter().map(cost).sum::<usize>() > COST_MAX { Err(TooManyValues) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{LABELS_MAX, Manifest, ManifestError};

    #[test]
    fn the_most_labels_pass_and_a_flood_of_tables_does_not() {
        let per_label = "\"St. Bernard, dog\",\n\"AAA==\",\n0.5,\n";
        assert!(check_complexity(per_label.repeat(LABELS_MAX).as_bytes()).is_ok());
        let tables = format!("labels = [{}]", "{a=0},".repeat(1 << 18));
        let parsed = Manifest::parse(tables.as_bytes(), "m.toml");
        assert!(matches!(parsed, Err(ManifestError::TooComplex { .. })));
    }
}
