//! Looks up inputs among the rows of earlier runs. It takes 42 bytes per row.

use std::fmt;

use dlc_protocol::parts::{Identity, IdentityKind, Verdict};
use rangemap::RangeSet;

use crate::part::IndexedRow;
use crate::table::{Part, find_current};

/// The average number of rows per bucket.
const BUCKET_ROWS: usize = 4;

/// The current rows of the earlier runs, without faults.
pub struct EarlierRows {
    /// Sorted by key, [`class`] and number.
    rows: Vec<IndexedRow>,
    /// Where each bucket begins, and where the last one ends. Keys are hashes, so equal ranges of
    /// them have about as many rows, and a search in one misses the processor's cache only twice.
    starts: Vec<usize>,
}

fn bucket_of(identity: &Identity, buckets: usize) -> usize {
    ((u128::from(identity.key[0]) * buckets as u128) >> u64::BITS) as usize
}

impl fmt::Debug for EarlierRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} earlier rows", self.rows.len())
    }
}

/// Rows with the same key and class are interchangeable, if they are entries of a list.
fn class(row: &IndexedRow) -> (u64, bool) {
    (row.identity.revision, row.is_error)
}

/// Returns those of `rows` whose `sort_key` equals `wanted`.
fn equal_range<K: Ord>(
    rows: &[IndexedRow],
    wanted: K,
    sort_key: impl Fn(&IndexedRow) -> K,
) -> &[IndexedRow] {
    let rest = &rows[rows.partition_point(|row| sort_key(row) < wanted)..];
    &rest[..rest.partition_point(|row| sort_key(row) == wanted)]
}

impl EarlierRows {
    pub(crate) fn new(parts: &[Part]) -> EarlierRows {
        let all = parts.iter().flat_map(|part| &part.index.rows);
        let current = all.zip(find_current(parts).into_iter().flatten());
        let mut rows = Vec::with_capacity(parts.iter().map(Part::rows).sum());
        rows.extend(current.filter_map(|(row, is_current)| is_current.then_some(*row)));
        rows.retain(|row| row.identity.kind != IdentityKind::Fault);
        rows.sort_unstable_by_key(|row| (row.identity.key, class(row), row.identity.number));
        let buckets = rows.len() / BUCKET_ROWS + 1;
        let mut starts = Vec::with_capacity(buckets + 1);
        for (index, row) in rows.iter().enumerate() {
            starts.resize(bucket_of(&row.identity, buckets) + 1, index);
        }
        starts.resize(buckets + 1, rows.len());
        EarlierRows { rows, starts }
    }

    /// Judges the inputs of one page. `claimed` has the serials that earlier pages have claimed.
    pub fn lookup(&self, identities: &[Identity], claimed: &RangeSet<u64>) -> Vec<Verdict> {
        let mut claims = Claims { earlier: claimed, own: RangeSet::new() };
        identities.iter().map(|identity| self.judge(identity, &mut claims)).collect()
    }

    /// Returns whether a file has a row that need not be computed again.
    pub fn has_row(&self, file: &Identity) -> bool {
        self.lookup(std::slice::from_ref(file), &RangeSet::new())[0].current_rows > 0
    }

    fn judge(&self, identity: &Identity, claims: &mut Claims) -> Verdict {
        let bucket = bucket_of(identity, self.starts.len() - 1);
        let bucket = &self.rows[self.starts[bucket]..self.starts[bucket + 1]];
        let all = equal_range(bucket, identity.key, |row| row.identity.key);
        let is_known = !all.is_empty();
        let usable = match identity.revision {
            Identity::UNKNOWN_REVISION => &[],
            revision => equal_range(all, (revision, false), class),
        };
        let current_rows = match identity.kind {
            IdentityKind::File | IdentityKind::Member | IdentityKind::LastMember => {
                equal_range(usable, identity.number, |row| row.identity.number).len()
            }
            IdentityKind::Shard if is_whole_shard(usable) => usable.len(),
            IdentityKind::Shard | IdentityKind::Fault => 0,
            IdentityKind::Entry => {
                if let Some(serial) = claims.take(usable) {
                    return Verdict { current_rows: 1, claimed: Some(serial), is_known };
                }
                let mut classes = all.chunk_by(|a, b| class(a) == class(b));
                let claimed = classes.find_map(|rows| claims.take(rows));
                return Verdict { current_rows: 0, claimed, is_known };
            }
        };
        Verdict { current_rows: current_rows as u64, claimed: None, is_known }
    }
}

/// Returns whether `members` has every position up to the last one of its shard.
fn is_whole_shard(members: &[IndexedRow]) -> bool {
    members.last().is_some_and(|IndexedRow { identity, .. }| {
        identity.kind == IdentityKind::LastMember && identity.number == members.len() as u64 - 1
    })
}

struct Claims<'a> {
    earlier: &'a RangeSet<u64>,
    own: RangeSet<u64>,
}

impl Claims<'_> {
    /// Claims the first free one of `rows`, which have one class. The claimed ones thus come first.
    fn take(&mut self, rows: &[IndexedRow]) -> Option<u64> {
        let is_claimed = |row: &IndexedRow| {
            self.earlier.contains(&row.identity.number) || self.own.contains(&row.identity.number)
        };
        let serial = rows.get(rows.partition_point(is_claimed))?.identity.number;
        self.own.insert(serial..serial.checked_add(1)?);
        Some(serial)
    }
}
