//! The first records of a text file that lists images, from which its delimiter and its columns are
//! detected.

use super::records::{Record, Records};
use crate::content::ContentError;
use crate::shards::columns::SURVEY_ROWS;
use crate::shards::error::ShardError;

/// The number of bytes that are fetched at first to read a [`Head`].
pub(super) const HEAD_BYTES: u64 = 32 << 10;
/// A [`Head`] ends after this many bytes, once it has two records.
const HEAD_BYTES_MAX: u64 = 1 << 20;

/// The first records of a text file that lists images.
pub(super) struct Head {
    pub(super) first: Record,
    pub(super) others: Vec<Record>,
    /// The error, if damaged content has stopped the reading early.
    pub(super) damage: Option<ContentError>,
}

impl Head {
    /// Reads from the start of the file.
    pub(super) fn read(records: &mut Records) -> Result<Head, ShardError> {
        records.rewind();
        let mut head = Head { first: Record::default(), others: Vec::new(), damage: None };
        if !records.read(&mut head.first)? {
            return Err(ContentError::NoRows.into());
        }
        while head.damage.is_none()
            && head.others.len() < SURVEY_ROWS
            && (head.others.is_empty() || records.reader.offset < HEAD_BYTES_MAX)
        {
            let mut record = Record::default();
            match records.read(&mut record) {
                Ok(true) => head.others.push(record),
                Ok(false) => break,
                Err(ShardError::Content(damage)) => head.damage = Some(damage),
                Err(error) => return Err(error),
            }
        }
        Ok(head)
    }

    /// Iterates over the other records that have as many fields as the first.
    pub(super) fn regular_rows(&self) -> impl Iterator<Item = &Record> {
        self.others.iter().filter(|row| row.check(self.first.field_count()).is_ok())
    }
}
