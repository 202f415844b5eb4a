//! Looks up inputs among the rows of earlier runs, to decide which inputs must be computed.
//!
//! The index takes 74 bytes per file or entry, and a few ranges per shard.
//!
//! With `--append`, an input that has no row under its own name is also looked up under the names
//! that other datasets may have given it: see [`roots`](crate::settings::roots).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dlc_types::failpoints;
use dlc_types::failpoints::Failpoint;
use dlc_types::parts::{Identity, IdentityKind, InputState, NamedIdentity, Verdict};
use rangemap::RangeSet;

use crate::part::index::{ShardId, Span};
use crate::settings::roots::{Alias, Roots};
use crate::table::destination::Destination;
use crate::table::{covers, range_set};

/// The average number of rows per hash bucket.
const BUCKET_ROWS: usize = 4;

/// An in-memory index of the rows that a table had when a run began.
pub struct EarlierRows {
    /// The rows of image files and list entries, sorted by key and [`class`]. Each of these spans
    /// is a single row, whose input is identified by `first`.
    rows: Vec<Span>,
    /// The position in `rows` at which each bucket begins, followed by the end of the last bucket.
    /// Keys are hashes, so all buckets have about the same size, and a lookup costs only two CPU
    /// cache misses.
    starts: Vec<usize>,
    /// The serials of the results, and of the error rows that a new attempt would only repeat.
    lasting: RangeSet<u64>,
    /// The serials of all error rows.
    errors: RangeSet<u64>,
    /// For each shard, the hashes of those of its revisions that have rows, and whether any of the
    /// rows is a result.
    shards: BTreeMap<ShardId, BTreeMap<u64, bool>>,
    /// The serials of the rows whose input is the last in its shard. They mark where each shard's
    /// rows end.
    last_members: BTreeSet<u64>,
    is_appending: bool,
    is_pruning: bool,
    roots: Roots,
}

impl fmt::Debug for EarlierRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} earlier rows and {} shards", self.rows.len(), self.shards.len())
    }
}

/// Maps `key` to a bucket, such that sorted keys have ascending buckets.
fn bucket_of(key: [u64; 2], buckets: usize) -> usize {
    ((u128::from(key[0]) * buckets as u128) >> u64::BITS) as usize
}

/// Returns the row's *class*, a secondary sort key that puts results before errors. Rows with the
/// same identity key and the same class are interchangeable.
fn class(row: &Span) -> (bool, u64, u64) {
    (row.is_error, row.first.variant, row.first.revision)
}

/// Returns the rows whose `sort_key` equals `wanted`. `rows` must be sorted by that key.
fn equal_range<K: Ord>(rows: &[Span], wanted: K, sort_key: impl Fn(&Span) -> K) -> &[Span] {
    let rest = &rows[rows.partition_point(|row| sort_key(row) < wanted)..];
    &rest[..rest.partition_point(|row| sort_key(row) == wanted)]
}

/// Returns the lookup result for an input that is matched with no earlier row.
fn unclaimed(state: InputState) -> Verdict {
    Verdict { state, claimed: Identity::NO_SERIAL..Identity::NO_SERIAL, known_as: None }
}

impl EarlierRows {
    /// Indexes the rows that earlier runs have left in `destination`. Replaced rows must have been
    /// removed already.
    pub(crate) fn new(destination: &Destination, is_pruning: bool) -> EarlierRows {
        let settings = &destination.lease.record.settings;
        let spans = || destination.earlier_parts().flat_map(|part| &part.index.spans).copied();
        let mut rows = Vec::new();
        let mut shards: BTreeMap<ShardId, BTreeMap<u64, bool>> = BTreeMap::new();
        // No input claims the error row of an invalid record, or of an unread or missing path,
        // because each run writes those rows anew.
        for span in spans().filter(|span| !span.first.kind.is_fault()) {
            match span.shard() {
                Some(shard) => {
                    let revisions = shards.entry(shard).or_default();
                    *revisions.entry(span.first.revision).or_default() |= !span.is_error;
                }
                None => rows.push(span),
            }
        }
        rows.sort_unstable_by_key(|row| (row.first.key, class(row), row.first.serial()));
        let buckets = rows.len() / BUCKET_ROWS + 1;
        let mut starts = Vec::with_capacity(buckets + 1);
        for (index, row) in rows.iter().enumerate() {
            starts.resize(bucket_of(row.first.key, buckets) + 1, index);
        }
        starts.resize(buckets + 1, rows.len());
        let last_members = spans().filter(|span| span.first.kind == IdentityKind::LastMember);
        EarlierRows {
            rows,
            starts,
            lasting: range_set(spans().filter(|span| span.is_lasting()).map(|span| span.serials())),
            errors: range_set(spans().filter(|span| span.is_error).map(|span| span.serials())),
            shards,
            last_members: last_members.map(|span| span.first.serial()).collect(),
            is_appending: settings.append
                && !failpoints::is_active(Failpoint::AppendReplacesResult),
            is_pruning,
            roots: settings.roots(),
        }
    }

    /// Compares each input of one page with its row from an earlier run, and returns the verdicts
    /// in order. `claimed` has the serials that the inputs of earlier pages have claimed.
    pub fn lookup(&self, inputs: &[NamedIdentity], claimed: &RangeSet<u64>) -> Vec<Verdict> {
        let mut claims = Claims { earlier: claimed, own: BTreeSet::new(), taken: BTreeMap::new() };
        // A list may repeat an address. Entries with unchanged kept values claim their rows first,
        // so that an entry with new values cannot take the row of a later entry.
        let mut own_rows = Vec::with_capacity(inputs.len());
        for input in inputs {
            own_rows.push(self.claim_own_result(&input.identity, &mut claims));
        }
        let mut verdicts = Vec::with_capacity(inputs.len());
        for (NamedIdentity { identity, name }, own_row) in inputs.iter().zip(own_rows) {
            let (input, other_name) = self.as_known(*identity, name);
            let verdict = match input.kind {
                _ if let Some(row) = own_row => self.compare(&input, row),
                IdentityKind::File => self.lookup_file(input, name),
                IdentityKind::Entry => self.lookup_entry(&input, name, &mut claims),
                IdentityKind::Member | IdentityKind::LastMember => self.lookup_member(&input),
                IdentityKind::Shard => self.lookup_shard(&input),
                // Only `--prune` asks what an empty directory has had. With `--append`, inputs may
                // be deleted after their job, so a broken link is no sign of a fault either.
                IdentityKind::EmptyDirectory if !self.is_pruning => {
                    unclaimed(InputState::Unchanged)
                }
                IdentityKind::Unusable if self.is_appending => unclaimed(InputState::Unchanged),
                IdentityKind::Unread if self.is_appending => self.lookup_unread_path(input, name),
                IdentityKind::Invalid
                | IdentityKind::Unread
                | IdentityKind::Missing
                | IdentityKind::Unusable
                | IdentityKind::EmptyDirectory => unclaimed(InputState::New),
            };
            let known_as = other_name.map(|name| NamedIdentity { identity: input, name }.into());
            verdicts.push(Verdict { known_as, ..verdict });
        }
        verdicts
    }

    /// Compares an image file with its earlier row. `name` is its path below the dataset's root. A
    /// dataset has each file only once, so no other input competes for the row.
    fn lookup_file(&self, file: Identity, name: &str) -> Verdict {
        if let Some(row) = self.file_row(&Alias { key: file.key, root: self.roots.current }) {
            return self.compare(&file, row);
        }
        if !self.is_appending {
            return unclaimed(InputState::New);
        }
        // With `--append`, another dataset may have had the file: below another root, or in a list.
        let aliases = self.roots.aliases(&file, name);
        if let Some(row) = aliases.iter().find_map(|alias| self.file_row(alias)) {
            return self.compare(&file, row);
        }
        let address = self.roots.address(self.roots.current, name);
        match self.with_key(Identity::new(IdentityKind::Entry, address.as_bytes()).key).first() {
            Some(row) => self.compare(&file, row),
            None => unclaimed(InputState::New),
        }
    }

    /// Lets the error row of a `path` that cannot be examined replace an error row that the path
    /// has had as a file. `--append` would otherwise keep both.
    fn lookup_unread_path(&self, path: Identity, name: &str) -> Verdict {
        let verdict = self.lookup_file(path, name);
        if verdict.state == InputState::Failed { verdict } else { unclaimed(InputState::New) }
    }

    /// Returns the identity that an input with this `name` has in the table, and the name of its
    /// row if that is another name.
    ///
    /// If the table has a shard under the name that another dataset gave it, that name is used. It
    /// determines the serials of the shard's members, and thus which rows they replace.
    fn as_known(&self, input: Identity, name: &str) -> (Identity, Option<String>) {
        let own = input.below_root(self.roots.current);
        let belongs_to_shard = input.kind.is_member()
            || matches!(input.kind, IdentityKind::Shard | IdentityKind::Invalid);
        if !belongs_to_shard || self.shards.contains_key(&(own.key, own.root_index())) {
            return (own, None);
        }
        for alias in self.roots.aliases(&input, name) {
            if self.shards.contains_key(&(alias.key, alias.root)) {
                let known = Identity { key: alias.key, variant: alias.root, ..input };
                return (known, Some(self.roots.rename(name, &alias)));
            }
        }
        (own, None)
    }

    fn file_row(&self, name: &Alias) -> Option<&Span> {
        // With `--append`, a restored part may have the result of an older image at the same path.
        let rows = self.with_key(name.key).iter().filter(|row| row.first.root_index() == name.root);
        rows.max_by_key(|row| row.first.serial())
    }

    fn with_key(&self, key: [u64; 2]) -> &[Span] {
        let bucket = bucket_of(key, self.starts.len() - 1);
        let bucket = &self.rows[self.starts[bucket]..self.starts[bucket + 1]];
        equal_range(bucket, key, |row| row.first.key)
    }

    /// Reserves and returns an earlier result that has the same address and kept values as `entry`,
    /// preferably a result whose input is unchanged. Returns `None` if there is no such result, or
    /// if `entry` is not from a list.
    fn claim_own_result(&self, entry: &Identity, claims: &mut Claims) -> Option<&Span> {
        if entry.kind != IdentityKind::Entry {
            return None;
        }
        let wanted = (false, entry.kept_hash());
        let results = equal_range(self.with_key(entry.key), wanted, |row| {
            (row.is_error, row.first.kept_hash())
        });
        let identical = equal_range(results, entry.revision, |row| row.first.revision);
        claims.take(identical).or_else(|| claims.take(results))
    }

    /// Looks up an entry after `claim_own_result` has found no result with the same address and the
    /// same kept values.
    fn lookup_entry(&self, entry: &Identity, address: &str, claims: &mut Claims) -> Verdict {
        let all = self.with_key(entry.key);
        let (results, errors) = all.split_at(all.partition_point(|row| !row.is_error));
        // With `--append`, other kept values add a row instead of changing an earlier row.
        if !self.is_appending
            && let Some(row) = claims.take(results)
        {
            return self.compare(entry, row);
        }
        let own_errors = equal_range(errors, entry.kept_hash(), |row| row.first.kept_hash());
        if let Some(row) = claims.take(own_errors) {
            return self.compare(entry, row);
        }
        if !self.is_appending {
            return unclaimed(InputState::New);
        }
        // A directory that the table has read may have had the same file.
        for alias in self.roots.aliases_of_address(address.as_bytes()) {
            if let Some(file_row) = self.file_row(&alias)
                && let Some(row) = claims.take(std::slice::from_ref(file_row))
            {
                return self.compare(entry, row);
            }
        }
        unclaimed(InputState::New)
    }

    fn lookup_member(&self, member: &Identity) -> Verdict {
        // The serial depends on the shard's revision, so a member finds only rows of the same
        // bytes. Rows of other revisions are not claimed here: they are later replaced by name.
        let serial = member.serial();
        let mut revisions =
            self.shards.get(&(member.key, member.root_index())).into_iter().flatten();
        if self.lasting.contains(&serial) {
            Verdict { state: InputState::Unchanged, claimed: serial..serial + 1, known_as: None }
        } else if self.errors.contains(&serial) {
            unclaimed(InputState::Failed)
        } else if revisions.any(|(revision, _)| *revision != member.revision) {
            unclaimed(InputState::Changed)
        } else {
            unclaimed(InputState::New)
        }
    }

    /// Looks up a whole shard among the earlier rows. The shard need not be read if every member up
    /// to the last has a result, or an error row that a new attempt would only repeat.
    fn lookup_shard(&self, shard: &Identity) -> Verdict {
        let Some(revisions) = self.shards.get(&(shard.key, shard.root_index())) else {
            return unclaimed(InputState::New);
        };
        let has_rows = revisions.contains_key(&shard.revision);
        let first = shard.serial();
        // If the shard's last member has no row, the search returns a row of another shard. The
        // range then has a gap, so the shard is read.
        if has_rows && let Some(last) = self.last_members.range(first..).next() {
            let claimed = first..last + 1;
            if covers(&self.lasting, &claimed) {
                return Verdict { state: InputState::Unchanged, claimed, known_as: None };
            }
            // Each member has a row, so a new attempt can replace only error rows.
            if self.lasting.gaps(&claimed).all(|gap| covers(&self.errors, &gap)) {
                return unclaimed(InputState::Incomplete);
            }
        }
        let has_other_results = revisions
            .iter()
            .any(|(revision, has_results)| *revision != shard.revision && *has_results);
        if self.is_appending && has_other_results {
            return unclaimed(InputState::Conflicting);
        }
        unclaimed(if has_rows { InputState::Incomplete } else { InputState::Changed })
    }

    /// Compares an image file or a list entry with its `row` from an earlier run, to decide whether
    /// the model must run again. As in git's index, equal stamps and change times mean equal
    /// contents, and otherwise the digests decide.
    fn compare(&self, input: &Identity, row: &Span) -> Verdict {
        // `UNKNOWN` means that the file could not be examined, so it does not even match itself.
        let is_same = |new, old| new != Identity::UNKNOWN && new == old;
        let is_same_image = is_same(input.content, row.first.content);
        // With `--append`, a row keeps its name and its true label, whichever dataset has its
        // image.
        let is_current =
            is_same(input.revision, row.first.revision) || is_same_image && self.is_appending;
        let has_become_known =
            row.first.content == Identity::UNKNOWN && input.content != Identity::UNKNOWN;
        // A row without a digest could only be computed again, so its change time does not count.
        let is_touched = (row.first.digest.is_some() || row.is_error)
            && !self.is_appending
            && input.content != Identity::UNKNOWN
            && (!is_same_image || input.change_time != row.first.change_time);
        let state = if is_current && row.is_lasting() && !is_touched {
            InputState::Unchanged
        } else if row.is_error {
            // The cause may be gone even if the file is the same, so every run tries again.
            InputState::Failed
        } else if is_touched {
            match input.digest {
                None => InputState::Touched,
                digest if digest == row.first.digest => InputState::SameImage,
                Some(_) => InputState::Changed,
            }
        } else if self.is_appending && has_become_known {
            // The result is never replaced, so a conflict would fail every later run.
            InputState::Unchanged
        } else if self.is_appending {
            InputState::Conflicting
        } else if is_same_image && input.content != Identity::content_of_url() {
            // Nothing shows that a URL has the same image, so a new label or value requests it.
            InputState::SameImage
        } else if [input.content, row.first.content].contains(&Identity::UNKNOWN) {
            InputState::Unknown
        } else {
            InputState::Changed
        };
        // The input still exists, whatever its state, so its row must not count as vanished.
        Verdict { state, claimed: row.serials(), known_as: None }
    }
}

/// The earlier rows that are already matched with entries of the job's list. A list may repeat an
/// address, and each occurrence needs a row of its own.
struct Claims<'a> {
    /// The serials that earlier pages have claimed.
    earlier: &'a RangeSet<u64>,
    /// The serials that the current page has claimed.
    own: BTreeSet<u64>,
    /// The position at which the search resumes in each slice of rows, by the slice's first serial
    /// and length. This avoids quadratic time if a list names one image a million times.
    taken: BTreeMap<(u64, usize), usize>,
}

impl Claims<'_> {
    /// Reserves and returns the first of `rows` that is not matched with an input yet.
    fn take<'a>(&mut self, rows: &'a [Span]) -> Option<&'a Span> {
        let taken = self.taken.entry((rows.first()?.first.serial(), rows.len())).or_default();
        while let Some(row) = rows.get(*taken) {
            *taken += 1;
            let serial = row.first.serial();
            if !self.earlier.contains(&serial) && self.own.insert(serial) {
                return Some(row);
            }
        }
        None
    }
}
