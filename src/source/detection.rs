//! Finds the format of a dataset whose path does not name one, such as a directory.
//!
//! A single image makes it a dataset of images, so only a dataset of shards is listed to its end.

use std::collections::BTreeMap;
use std::path::Path;

use dlc_protocol::listing::RelativePath;
use dlc_protocol::selection::{Format, UnsupportedFormat};

use crate::error::RootError;
use crate::managed_tables::TableCheck;
use crate::names::{has_image_extension, shard_format};
use crate::progress::record_progress;
use crate::shard_files::is_hidden;
use crate::source::Source;
use crate::store::{Entry, EntryKind, Skip};

impl Source {
    /// Selects the shards of a source that has no images.
    ///
    /// # Errors
    /// The root has failed, or has shards of several kinds, or columns are selected from images.
    pub fn detect_format(self) -> Result<Source, RootError> {
        if self.format() != Format::Images {
            return Ok(self);
        }
        let root = self.store.path();
        let Some(mut examples) = self.find_shards()? else {
            // In a repeated run, the column may be that of an earlier dataset.
            let has_column = self.selection.column.is_some() && !self.selection.is_repeated();
            let has_columns = has_column || !self.selection.kept.is_empty();
            return if has_columns { Err(RootError::NoColumns(root.into())) } else { Ok(self) };
        };
        // A spreadsheet or a ZIP file is mentioned only if there is nothing to read.
        if !examples.keys().all(is_attachment) {
            examples.retain(|format, _| !is_attachment(format));
        }
        let mut examples = examples.into_iter();
        match (examples.next(), examples.next()) {
            (None, _) => Ok(self),
            (Some((Format::Unsupported(cause), path)), _) => {
                Err(RootError::Format(root.join(path.as_path()), cause))
            }
            (Some((format, _)), None) => self.with_format(format),
            (Some((_, first)), Some((_, second))) => {
                TableCheck::default().check(self.store(), Path::new(""))?;
                Err(RootError::MixedShards(root.into(), first, second))
            }
        }
    }

    /// Lists the source up to its first image or shard. Returns whether there is one.
    ///
    /// # Errors
    /// The root has failed, or that shard belongs to a table that is refused.
    pub fn has_inputs(&self) -> Result<bool, RootError> {
        for entry in self.entries(None)? {
            let Entry { path, kind } = entry?;
            if !matches!(kind, EntryKind::Skipped(_)) {
                TableCheck::default().check_shard(self, &path)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the first shard in each format, or `None` if there is an image.
    fn find_shards(&self) -> Result<Option<BTreeMap<Format, RelativePath>>, RootError> {
        let glob = self.glob()?;
        let mut examples = BTreeMap::new();
        for entry in self.entries(None)? {
            record_progress();
            let Entry { path, kind } = entry?;
            let name = path.as_path();
            match kind {
                EntryKind::File(_) => return Ok(None),
                EntryKind::Failed(_) if has_image_extension(name) => return Ok(None),
                EntryKind::Failed(_) | EntryKind::Skipped(Skip::NotAnImage | Skip::Unusable(_)) => {
                    if let Some(format) = shard_format(name)
                        && !is_hidden(name, glob.as_ref())
                    {
                        examples.entry(format).or_insert(path);
                    }
                }
                EntryKind::Skipped(_) => {}
            }
        }
        Ok(Some(examples))
    }
}

fn is_attachment(format: &Format) -> bool {
    matches!(format, Format::Unsupported(cause) if *cause != UnsupportedFormat::Compression)
}
