//! The results of tables of embeddings in memory, as one matrix of unit vectors.

use std::collections::HashSet;

use dlc_model::vector::normalize;
use dlc_os::terminal::{counted, notice};
use dlc_rows::EmbeddingRow;
use dlc_types::parts::{Identity, hash};
use ndarray::ArrayView2;

use crate::CommandError;
use crate::embeddings::{EmbeddingTable, TableError};

#[derive(Default)]
pub(super) struct Vectors {
    pub(super) files: Vec<String>,
    pub(super) identities: Vec<Option<Identity>>,
    values: Vec<f32>,
    /// The length of each vector.
    length: usize,
}

impl Vectors {
    /// Appends the results of `table`.
    pub(super) fn read(&mut self, table: &EmbeddingTable) -> Result<(), CommandError> {
        let normalize_all = |mut rows: Vec<EmbeddingRow>| {
            rows.iter_mut().flat_map(|row| &mut row.embedding).for_each(|vector| normalize(vector));
            rows
        };
        let mut errors = 0;
        let mut images = HashSet::new();
        table.scan("reading the table", normalize_all, |rows| {
            for EmbeddingRow { file, identity, embedding, .. } in rows {
                let Ok(vector) = embedding else {
                    errors += 1;
                    continue;
                };
                // A list may repeat an image, which is no duplicate of itself.
                if !images.insert(hash(&(&file, identity.map(|identity| identity.key)))) {
                    continue;
                }
                if self.files.is_empty() {
                    self.length = vector.len();
                }
                if vector.len() != self.length {
                    let (table, actual) = (table.name.clone(), vector.len());
                    return Err(TableError::Length { table, actual, expected: self.length }.into());
                }
                self.values.extend(vector);
                self.files.push(file);
                self.identities.push(identity);
            }
            Ok(())
        })?;
        if errors > 0 {
            notice(&format!("skipped {} of {}", counted(errors, "error row"), table.name));
        }
        Ok(())
    }

    pub(super) fn matrix(&self) -> ArrayView2<'_, f32> {
        let shape = (self.files.len(), self.length);
        ArrayView2::from_shape(shape, &self.values).expect("all vectors have one length")
    }
}
