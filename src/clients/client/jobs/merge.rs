//! Merges sorted runs of rows into input order, in bounded memory (an external merge sort).
//!
//! Each worker writes its rows to its own [parts](dlc_types::parts), whose inputs interleave, so
//! a reader needs about one part of each worker at a time. Sorted runs that do not fit into memory
//! are spilled to temporary files.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use dlc_types::row::Row;
use dlc_types::{decode_large, encode};

/// The memory budget of a merge. Once the sorted runs in memory reach it, new runs are spilled to
/// disk.
const MEMORY_BYTES: usize = 128 << 20;

/// A k-way merge of sorted runs of rows.
pub(super) struct Merge {
    /// The next row of each run, with the rest of that run, by the index of the row.
    runs: BTreeMap<u32, (Row, SortedRun)>,
    /// The size in bytes of the sorted runs that were not spilled to disk, not counting the next
    /// row of each run.
    bytes: usize,
    bytes_max: usize,
}

enum SortedRun {
    InMemory(std::vec::IntoIter<Row>),
    /// A run that was spilled to disk. The file has `count` unread rows, each prefixed with its
    /// size.
    InFile {
        file: BufReader<File>,
        count: usize,
    },
}

impl Default for Merge {
    fn default() -> Merge {
        Merge { runs: BTreeMap::new(), bytes: 0, bytes_max: MEMORY_BYTES }
    }
}

impl Merge {
    /// Adds `rows`, which are in input order.
    pub(super) fn add(&mut self, rows: Vec<Row>) -> io::Result<()> {
        if self.bytes >= self.bytes_max {
            return self.queue(write_to_file(rows)?);
        }
        self.bytes += rows.iter().map(size_of_row).sum::<usize>();
        self.queue(SortedRun::InMemory(rows.into_iter()))
    }

    /// Returns the index of the row that [`Merge::pop`] would return.
    pub(super) fn next_index(&self) -> Option<u32> {
        self.runs.keys().next().copied()
    }

    /// Removes the row with the lowest index.
    pub(super) fn pop(&mut self) -> io::Result<Option<Row>> {
        let Some((_, (row, rest))) = self.runs.pop_first() else { return Ok(None) };
        self.queue(rest)?;
        Ok(Some(row))
    }

    /// Inserts `run` into `runs` under the index of its next row, or drops it if it has none left.
    fn queue(&mut self, mut run: SortedRun) -> io::Result<()> {
        while let Some(row) = self.read(&mut run)? {
            // Skip duplicates. A running job may move a row into a part while this client reads, so
            // that two runs have the row.
            if let Entry::Vacant(entry) = self.runs.entry(row.index) {
                entry.insert((row, run));
                break;
            }
        }
        Ok(())
    }

    fn read(&mut self, run: &mut SortedRun) -> io::Result<Option<Row>> {
        match run {
            SortedRun::InMemory(rows) => {
                Ok(rows.next().inspect(|row| self.bytes -= size_of_row(row)))
            }
            SortedRun::InFile { count: 0, .. } => Ok(None),
            SortedRun::InFile { file, count } => {
                *count -= 1;
                let mut size = [0; size_of::<usize>()];
                file.read_exact(&mut size)?;
                let mut bytes = vec![0; usize::from_le_bytes(size)];
                file.read_exact(&mut bytes)?;
                decode_large(&bytes).map(Some).map_err(io::Error::other)
            }
        }
    }
}

fn size_of_row(row: &Row) -> usize {
    size_of::<Row>() + row.bytes()
}

fn write_to_file(rows: Vec<Row>) -> io::Result<SortedRun> {
    let count = rows.len();
    let mut writer = BufWriter::new(tempfile::tempfile()?);
    for row in rows {
        let bytes = encode(&row);
        writer.write_all(&bytes.len().to_le_bytes())?;
        writer.write_all(&bytes)?;
    }
    let mut file = writer.into_inner()?;
    file.rewind()?;
    Ok(SortedRun::InFile { file: BufReader::new(file), count })
}

#[cfg(test)]
mod tests {
    use dlc_types::Rng;
    use dlc_types::outcome::Outcome;

    use super::*;

    fn row(index: u32) -> Row {
        let outcome = Outcome::Error("x".repeat(1_000));
        Row { index, file: index.to_string(), truth: None, kept: None, outcome, identity: None }
    }

    #[test]
    fn a_hundred_interleaved_parts_are_merged_in_bounded_memory() {
        let mut rng = Rng::new(0);
        let mut parts = vec![Vec::new(); 100];
        for index in 0..5_000 {
            parts[rng.below(100) as usize].push(row(index));
        }
        // These rows are seen both on their worker and in its part.
        parts.push(parts[7].clone());
        let mut merge = Merge { bytes_max: 100_000, ..Merge::default() };
        for part in parts {
            merge.add(part).unwrap();
            assert!(merge.bytes < 200_000, "{} bytes are in memory", merge.bytes);
        }
        let merged = std::iter::from_fn(|| merge.pop().unwrap());
        assert!(merged.eq((0..5_000).map(row)));
    }
}
