//! Recognizes a table of results that a user has given as a dataset.
//!
//! Each such table has the columns `file` and `error`, whatever its format and its task. It can be
//! read as a list, but `file` is relative to the original dataset, and not to the table.

use std::path::Path;

use dlc_types::parts::DestinationFile;
use dlc_types::source::kept::KeptColumn;
use dlc_types::source::listing::{ListedFile, Locator};
use dlc_types::source::selection::{Format, Selection};

use super::columns::SURVEY_ROWS;
use super::{first_cursor, list_shard, survey};
use crate::source::Source;

/// The number of a directory's entries that are searched for the files of `--out DIR/`. Such a
/// directory has hardly any other files, so a large directory of images need not be listed.
const SEARCHED_ENTRIES: usize = 32;

/// A dataset that has the columns of a table of results, and what it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultTable {
    /// The table works as a list or as shards, for example because its `file` has URLs. But none of
    /// its first rows has a true label.
    WithoutLabels,
    /// None of the table's first rows leads to an image.
    WithoutImages,
}

impl ResultTable {
    /// Examines the first file that `glob` selects in the local `directory`, whose images are in
    /// `column`, or else in `file`. Returns `None` if that file is not a table of results, has both
    /// images and true labels, or cannot be read. May block.
    pub fn find(directory: &Path, glob: Option<&str>, column: Option<&str>) -> Option<ResultTable> {
        let mut selection = Selection { glob: glob.map(Into::into), ..Selection::default() };
        if selection.format() == Format::Images && has_parts(directory) {
            selection.detected = Some(Format::Parquet);
        }
        if !matches!(selection.format(), Format::Parquet | Format::Csv | Format::JsonLines) {
            return None;
        }
        // The entries of a list are resolved against an absolute path.
        let source = Source::local(&directory.canonicalize().ok()?, selection.clone()).ok()?;
        let file = source.files().ok()?.next()?.ok()?;
        selection.column = Some(column.unwrap_or("file").into());
        // Asking to keep a column is the way to find out whether it exists.
        selection.kept = vec![KeptColumn::new("error")];
        if column.is_some_and(|column| column != "file") {
            selection.kept.push(KeptColumn::new("file"));
        }
        let (_, lacking) = survey::resolve(&source, &file, &selection).ok()?;
        if !lacking.is_empty() {
            return None;
        }
        let inputs = list_shard(&source, &first_cursor(&file), &[]).ok()?.page.files;
        // A named column is trusted to lead to images, because its first files may be missing.
        if column.is_none() && !inputs.iter().take(SURVEY_ROWS).any(may_be_image) {
            return Some(ResultTable::WithoutImages);
        }
        inputs.iter().all(|input| input.truth.is_none()).then_some(ResultTable::WithoutLabels)
    }
}

fn has_parts(directory: &Path) -> bool {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut names = entries.take(SEARCHED_ENTRIES).map(|entry| entry.file_name());
    names.any(|name| name.to_str().and_then(DestinationFile::parse).is_some())
}

/// Checks only relative paths, because the nodes may have mounts that this machine lacks.
fn may_be_image(input: &ListedFile) -> bool {
    match &input.locator {
        Ok(Locator::Address(path)) if path.starts_with('/') && !input.key.starts_with('/') => {
            Path::new(&**path).exists()
        }
        Ok(_) => true,
        Err(_) => false,
    }
}
