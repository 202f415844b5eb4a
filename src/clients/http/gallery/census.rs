//! Counts the rows of a job that pass a filter, part by part.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use dlc_client::jobs::PartId;
use dlc_client::{Client, ClientError};
use dlc_evaluation::metrics::CLASSES_MAX;
use dlc_evaluation::tile::predictions;
use dlc_model::postprocess::class_names::ClassNames;
use dlc_model::postprocess::classification;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::row::Row;

use super::filter::Filter;
use super::source::Source;

/// After this time, a request begins no further part.
const READING_TIME_MAX: Duration = Duration::from_secs(1);
/// A part that could not be read is tried again after this time.
const RETRY_TIME: Duration = Duration::from_secs(30);

/// The figures of some rows.
#[derive(Clone, Default)]
pub(super) struct Counts {
    pub(super) rows: u64,
    /// The number of rows that pass the filter.
    pub(super) matches: u64,
    /// The number of predictions of each label. Only a census without a filter counts them.
    pub(super) labels: BTreeMap<String, u64>,
    /// Only a census without a filter counts this too.
    pub(super) accuracy: Accuracy,
    /// Whether the time has run out before all wanted parts were read.
    pub(super) is_unfinished: bool,
}

impl Counts {
    /// Counts further `rows`, and returns how many of them pass the `filter`.
    fn add(&mut self, rows: &[Row], filter: &Filter, source: &Source) -> u64 {
        let kind = source.output().kind;
        let names = ClassNames::of_model(&source.classes);
        let matches = rows.iter().filter(|row| filter.accepts(row, kind, &names)).count() as u64;
        self.rows += rows.len() as u64;
        self.matches += matches;
        if filter.is_empty() {
            self.accuracy.merge(&classification::accuracy(source.output(), rows, &source.classes));
            for (label, _) in rows.iter().flat_map(|row| predictions(kind, &row.outcome)) {
                // A stranger's table could have a label of its own in each row.
                if self.labels.len() < CLASSES_MAX || self.labels.contains_key(&label) {
                    *self.labels.entry(label).or_default() += 1;
                }
            }
        }
        matches
    }
}

/// What the parts that were read so far have for one filter.
pub(super) struct Census {
    pub(super) filter: Filter,
    /// The number of matching rows in each of those parts.
    matches: BTreeMap<PartId, u64>,
    of_parts: Counts,
    /// When and why each of these parts could not be read. They count as empty.
    failures: BTreeMap<PartId, (Instant, String)>,
}

impl Census {
    pub(super) fn new(filter: Filter) -> Census {
        Census {
            filter,
            matches: BTreeMap::new(),
            of_parts: Counts::default(),
            failures: BTreeMap::new(),
        }
    }

    /// Reads further parts for a bounded time, but only until the newest rows have `enough`
    /// matches. Returns the counts so far.
    pub(super) fn advance(
        &mut self,
        client: &mut Client,
        source: &mut Source,
        enough: u64,
    ) -> Counts {
        let parts = source.parts().to_vec();
        let listed = BTreeSet::from_iter(&parts);
        // A repeated run replaces parts, and the sums cannot lose one part's share.
        if self.matches.keys().any(|part| !listed.contains(part)) {
            *self = Census::new(self.filter.clone());
        }
        for (part, _) in self.failures.extract_if(.., |_, (at, _)| at.elapsed() > RETRY_TIME) {
            self.matches.remove(&part);
        }
        let deadline = Instant::now() + READING_TIME_MAX;
        let mut is_unfinished = false;
        let mut found = 0;
        for part in &parts {
            if found >= enough {
                break;
            }
            if !self.matches.contains_key(part) {
                if Instant::now() >= deadline {
                    is_unfinished = true;
                    break;
                }
                let rows = source.read(client, part).unwrap_or_else(|error| {
                    self.failures.insert(part.clone(), (Instant::now(), error.to_string()));
                    Vec::new()
                });
                self.matches.insert(part.clone(), self.of_parts.add(&rows, &self.filter, source));
            }
            found += self.matches[part];
        }
        let mut counts = Counts { is_unfinished, ..self.of_parts.clone() };
        counts.add(source.loose_rows(), &self.filter, source);
        counts
    }

    /// Returns why some part could not be read.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failures.values().next().map(|(_, reason)| reason.as_str())
    }

    /// Returns whether all parts of `source` are counted.
    pub(super) fn is_complete(&self, source: &Source) -> bool {
        self.matches.len() == source.parts().len()
    }

    /// Leaves out the newest `skip` matches, and then passes the others to `take`, newest first,
    /// until it returns false. It stops at a part that is not counted.
    pub(super) fn visit(
        &self,
        client: &mut Client,
        source: &mut Source,
        mut skip: u64,
        mut take: impl FnMut(Row) -> bool,
    ) -> Result<(), ClientError> {
        let kind = source.output().kind;
        let classes = source.classes.clone();
        let names = ClassNames::of_model(&classes);
        let mut offer = |rows: Vec<Row>, skip: &mut u64| {
            for row in rows.into_iter().rev().filter(|row| self.filter.accepts(row, kind, &names)) {
                if *skip > 0 {
                    *skip -= 1;
                } else if !take(row) {
                    return false;
                }
            }
            true
        };
        let mut wants_more = offer(source.loose_rows().to_vec(), &mut skip);
        for part in source.parts().to_vec() {
            let Some(&matches) = self.matches.get(&part).filter(|_| wants_more) else { break };
            if matches <= skip {
                skip -= matches;
            } else {
                wants_more = offer(source.read(client, &part)?, &mut skip);
            }
        }
        Ok(())
    }
}
