//! Sets of the inputs of one job.

use std::fmt;
use std::ops::{Deref, Range};

use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

/// A set of input indexes. Its size and the cost of its operations grow with the number of its
/// ranges, and not with the number of its inputs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Range<u32>>", into = "Vec<Range<u32>>")]
pub struct InputSet {
    ranges: RangeSet<u32>,
    count: usize,
}

impl InputSet {
    /// Returns the number of inputs.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Iterates over the inputs in ascending order.
    pub fn indexes(&self) -> impl DoubleEndedIterator<Item = u32> + '_ {
        self.ranges.iter().cloned().flatten()
    }

    /// Adds the inputs of `range`, which may be empty.
    pub fn insert(&mut self, range: Range<u32>) {
        if !range.is_empty() {
            self.count += range.len() - self.count_within(&range);
            self.ranges.insert(range);
        }
    }

    /// Removes the inputs of `range`, which may be empty.
    pub fn remove(&mut self, range: Range<u32>) {
        if !range.is_empty() {
            self.count -= self.count_within(&range);
            self.ranges.remove(range);
        }
    }

    /// Adds all inputs of `other`.
    pub fn add(&mut self, other: &InputSet) {
        for range in other.iter() {
            self.insert(range.clone());
        }
    }

    /// Removes the inputs of `other`, and returns the inputs that were in both sets.
    pub fn subtract(&mut self, other: &InputSet) -> InputSet {
        let common = self.common(other);
        for range in common.iter() {
            self.remove(range.clone());
        }
        common
    }

    /// Returns the inputs that are not in `other`.
    pub fn without(&self, other: &InputSet) -> InputSet {
        self.iter().flat_map(|range| other.gaps(range)).collect()
    }

    /// Returns the inputs that are in `other` too.
    pub fn common(&self, other: &InputSet) -> InputSet {
        self.common_ranges(other).collect()
    }

    /// Returns whether some input is in `other` too.
    pub fn intersects(&self, other: &InputSet) -> bool {
        self.common_ranges(other).next().is_some()
    }

    /// Returns the lowest `count` inputs, or all inputs if there are fewer.
    pub fn lowest(&self, count: usize) -> InputSet {
        let mut lowest = InputSet::default();
        for range in self.iter() {
            if lowest.count == count {
                break;
            }
            let length = range.len().min(count - lowest.count) as u32;
            lowest.insert(range.start..range.start + length);
        }
        lowest
    }

    /// Returns the highest `count` inputs, or all inputs if there are fewer.
    pub fn highest(&self, count: usize) -> InputSet {
        let mut highest = InputSet::default();
        for range in self.iter().rev() {
            if highest.count == count {
                break;
            }
            let length = range.len().min(count - highest.count) as u32;
            highest.insert(range.end - length..range.end);
        }
        highest
    }

    fn common_ranges<'a>(&'a self, other: &'a InputSet) -> impl Iterator<Item = Range<u32>> {
        let (few, many) = if self.len() <= other.len() { (self, other) } else { (other, self) };
        few.iter().flat_map(|range| many.within(range))
    }

    fn within<'a>(&'a self, range: &'a Range<u32>) -> impl Iterator<Item = Range<u32>> {
        self.overlapping(range).map(|own| own.start.max(range.start)..own.end.min(range.end))
    }

    fn count_within(&self, range: &Range<u32>) -> usize {
        self.within(range).map(|found| found.len()).sum()
    }
}

impl Deref for InputSet {
    type Target = RangeSet<u32>;

    fn deref(&self) -> &RangeSet<u32> {
        &self.ranges
    }
}

impl fmt::Debug for InputSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl FromIterator<Range<u32>> for InputSet {
    fn from_iter<I: IntoIterator<Item = Range<u32>>>(ranges: I) -> InputSet {
        let mut set = InputSet::default();
        // Most ranges continue the previous range, and joining them first is much faster.
        let mut joined = 0..0;
        for range in ranges.into_iter().filter(|range| !range.is_empty()) {
            if range.start == joined.end {
                joined.end = range.end;
            } else {
                set.insert(std::mem::replace(&mut joined, range));
            }
        }
        set.insert(joined);
        set
    }
}

impl FromIterator<u32> for InputSet {
    fn from_iter<I: IntoIterator<Item = u32>>(inputs: I) -> InputSet {
        inputs.into_iter().map(|input| input..input.saturating_add(1)).collect()
    }
}

impl From<u32> for InputSet {
    fn from(input: u32) -> InputSet {
        InputSet::from_iter([input])
    }
}

impl From<Range<u32>> for InputSet {
    fn from(range: Range<u32>) -> InputSet {
        std::iter::once(range).collect()
    }
}

impl From<Vec<Range<u32>>> for InputSet {
    fn from(ranges: Vec<Range<u32>>) -> InputSet {
        InputSet::from_iter(ranges)
    }
}

impl From<InputSet> for Vec<Range<u32>> {
    fn from(set: InputSet) -> Vec<Range<u32>> {
        set.ranges.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Rng;

    /// Returns the same random inputs twice. Some of their ranges are empty or reversed.
    fn generate(rng: &mut Rng) -> (InputSet, BTreeSet<u32>) {
        let mut ranges = Vec::new();
        for _ in 0..rng.below(8) {
            let start = 2 + rng.below(40) as u32;
            ranges.push(start..start + rng.below(9) as u32 - 2);
        }
        (ranges.clone().into(), ranges.into_iter().flatten().collect())
    }

    #[track_caller]
    fn assert_same(set: &InputSet, expected: BTreeSet<u32>) {
        assert_eq!(set.count(), expected.len());
        assert_eq!(BTreeSet::from_iter(set.indexes()), expected);
    }

    #[test]
    fn each_operation_agrees_with_a_set_of_single_inputs() {
        let mut rng = Rng::new(0);
        for _ in 0..2_000 {
            let (mut set, plain) = generate(&mut rng);
            let (other, plain_other) = generate(&mut rng);
            let count = rng.below(20) as usize;
            assert_same(&set.lowest(count), plain.iter().copied().take(count).collect());
            assert_same(&set.highest(count), plain.iter().copied().rev().take(count).collect());
            assert_same(&set.without(&other), &plain - &plain_other);
            assert_eq!(set.intersects(&other), !plain.is_disjoint(&plain_other));
            assert_same(&set.subtract(&other), &plain & &plain_other);
            assert_same(&set, &plain - &plain_other);
            set.add(&other);
            assert_same(&set, &plain | &plain_other);
        }
    }
}
