//! Follows the pages of a listing so that each key comes once, even if the store is faulty.
//!
//! SeaweedFS and rclone do not list in byte order, so a repeated key is recognized by its hash.
//!
//! | the store | reaction |
//! |---|---|
//! | repeats recent keys | they are skipped |
//! | truncates a page without a token | the listing continues after the last key |
//! | resumes a listing out of order | the listing restarts, and skips the keys already returned |
//! | goes in circles, or back to keys that are forgotten | [`PaginationError`] |

use std::collections::HashSet;

use dlc_types::Digest;

use super::error::S3Error;
use super::responses::{ListedObject, ObjectPage};

/// The number of keys in a listing's first request. Nodes compare only this many files to check
/// that they see the same dataset.
pub const FIRST_KEYS: usize = 32;
/// The most keys that S3 returns for one request.
const KEYS_PER_REQUEST: usize = 1_000;
/// The number of keys in each of the two generations of recent keys in [`SeenKeys`].
const GENERATION_KEYS: usize = 50_000;
/// The maximum number of pages of an S3 listing whose last key is remembered. These keys reveal a
/// listing that loops back further than the cache of recent keys reaches.
const PAGE_ENDS_MAX: usize = 500_000;
/// The most pages in a row without a new key. AWS sends empty pages while it passes delete markers.
const IDLE_PAGES_MAX: usize = 10_000;

/// Where a page of an S3 listing begins.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum ListFrom {
    Start,
    AfterKey(String),
    /// The continuation token of the previous page.
    Token(String),
}

/// The hashes of the keys that a listing has passed, in bounded memory.
#[derive(Default)]
struct SeenKeys {
    current: HashSet<u128>,
    previous: HashSet<u128>,
    /// The hash of the last new key of each page, to detect a listing that loops.
    page_ends: HashSet<u128>,
}

fn hash(key: &str) -> u128 {
    let digest = Digest::of(key.as_bytes());
    u128::from_le_bytes(std::array::from_fn(|index| digest.0[index]))
}

impl SeenKeys {
    fn recent_count(&self) -> usize {
        self.current.len() + self.previous.len()
    }

    /// Returns the objects of a page that are new, and remembers them.
    fn keep_new(&mut self, page: Vec<ListedObject>) -> Result<Vec<ListedObject>, PaginationError> {
        if self.current.len() >= GENERATION_KEYS {
            self.previous = std::mem::take(&mut self.current);
        }
        let mut new = Vec::new();
        for object in page {
            let hash = hash(&object.key);
            if self.previous.contains(&hash) || !self.current.insert(hash) {
                continue;
            }
            // The key is not recent, but has ended an earlier page, so the store has gone far back.
            if self.page_ends.contains(&hash) {
                return Err(PaginationError::Loop);
            }
            new.push(object);
        }
        if self.page_ends.len() < PAGE_ENDS_MAX {
            self.page_ends.extend(new.last().map(|object| hash(&object.key)));
        }
        Ok(new)
    }
}

/// What the store has sent since the last new key.
#[derive(Default)]
struct Idle {
    pages: usize,
    requests: HashSet<ListFrom>,
    repeated_keys: usize,
}

enum Phase {
    /// The listing began at the first key, so repeated keys can be recognized by their hashes.
    Normal,
    /// The listing continues after a given key. The keys before that key are unknown, so only
    /// ascending keys are certain to be new.
    Resumed,
    /// The listing has restarted, and drops all keys up to this key, because they were returned
    /// before.
    Replaying(String),
}

/// The state of one listing.
pub(crate) struct Pagination {
    /// Where the next page begins. `None` after the last page, and after an error.
    next: Option<ListFrom>,
    /// Where the page begins whose request has just failed.
    failed: Option<ListFrom>,
    phase: Phase,
    last_key: Option<String>,
    seen: SeenKeys,
    idle: Idle,
}

impl Pagination {
    /// Starts at the beginning, or after a key that an earlier listing has returned.
    pub(crate) fn new(after: Option<String>) -> Pagination {
        let mut seen = SeenKeys::default();
        seen.current.extend(after.as_deref().map(hash));
        Pagination {
            next: Some(after.clone().map_or(ListFrom::Start, ListFrom::AfterKey)),
            failed: None,
            phase: if after.is_some() { Phase::Resumed } else { Phase::Normal },
            last_key: after,
            seen,
            idle: Idle::default(),
        }
    }

    /// Fetches the next page with `request(position, maximum number of keys)`, and returns its new
    /// objects, which may be none. Returns `None` at the end of the listing.
    pub(crate) fn next_page(
        &mut self,
        request: impl FnOnce(&ListFrom, usize) -> Result<ObjectPage, S3Error>,
    ) -> Option<Result<Vec<ListedObject>, S3Error>> {
        let from = self.next.take()?;
        let is_first = from == ListFrom::Start && matches!(self.phase, Phase::Normal);
        let count = if is_first { FIRST_KEYS } else { KEYS_PER_REQUEST };
        let page = request(&from, count).inspect_err(|_| self.failed = Some(from));
        Some(page.and_then(|page| Ok(self.accept(page)?)))
    }

    /// Lets a listing go on after a request has failed, by sending that request again.
    pub(crate) fn repeat_failed_request(&mut self) {
        self.next = self.failed.take();
    }

    /// Returns the new objects of `page`, and decides where the next page begins.
    fn accept(&mut self, page: ObjectPage) -> Result<Vec<ListedObject>, PaginationError> {
        let count = page.objects.len();
        let mut objects = self.seen.keep_new(page.objects)?;
        let keys = self.last_key.iter().chain(objects.iter().map(|object| &object.key));
        if matches!(self.phase, Phase::Resumed) && !keys.is_sorted() {
            let phase = self.last_key.take().map_or(Phase::Normal, Phase::Replaying);
            *self = Pagination { phase, ..Pagination::new(None) };
            return Ok(Vec::new());
        }
        if let Some(last) = objects.last() {
            self.last_key = Some(last.key.clone());
            self.idle = Idle::default();
        } else {
            self.idle.pages += 1;
            self.idle.repeated_keys += count;
        }
        if let Phase::Replaying(cursor) = &self.phase {
            match objects.iter().position(|object| object.key == *cursor) {
                Some(index) => {
                    objects.drain(..=index);
                    self.phase = Phase::Normal;
                }
                None if page.is_truncated => objects.clear(),
                None => return Err(PaginationError::CursorLost),
            }
        }
        if page.is_truncated {
            self.continue_with(page.token)?;
        }
        Ok(objects)
    }

    fn continue_with(&mut self, token: Option<String>) -> Result<(), PaginationError> {
        let after_last_key = || self.last_key.clone().map(ListFrom::AfterKey);
        let next = token.map(ListFrom::Token).or_else(after_last_key).unwrap_or(ListFrom::Start);
        // A request that brought no new key may be repeated once, in case of a glitch. The other
        // two limits catch a store that sends ever new tokens, with empty pages or with known keys.
        let is_stuck = (self.idle.pages > 0 && !self.idle.requests.insert(next.clone()))
            || self.idle.pages > IDLE_PAGES_MAX
            || self.idle.repeated_keys > 2 * self.seen.recent_count();
        if is_stuck {
            return Err(PaginationError::Loop);
        }
        self.next = Some(next);
        Ok(())
    }
}

/// Why a listing cannot be completed, although the store answers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PaginationError {
    /// The store keeps sending pages without new keys, or has jumped back to a much earlier page.
    #[error(
        "the store's pagination is faulty, as it repeats its pages instead of continuing: update \
         the store or its gateway, or run jobs over smaller prefixes"
    )]
    Loop,
    /// The last listed key was deleted. The store does not list in sorted order, so the position at
    /// which to resume cannot be found without that key.
    #[error(
        "the store cannot resume the listing, because the last listed object was deleted: submit \
         the job again"
    )]
    CursorLost,
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const LOOP: S3Error = S3Error::Pagination(PaginationError::Loop);

    fn key(number: usize) -> String {
        format!("{number:06}")
    }

    fn page(numbers: impl IntoIterator<Item = usize>, token: Option<usize>) -> ObjectPage {
        let object = |number| ListedObject { key: key(number), bytes: 1, etag: String::new() };
        let objects = numbers.into_iter().map(object).collect();
        ObjectPage { objects, is_truncated: token.is_some(), token: token.map(key) }
    }

    /// The ten keys from `first` of a store with 35. The token is the number of the next key.
    fn page_at(first: usize) -> ObjectPage {
        page(first..35.min(first + 10), Some(first + 10).filter(|next| *next < 35))
    }

    fn position(from: &ListFrom) -> usize {
        match from {
            ListFrom::Start => 0,
            ListFrom::AfterKey(key) => key.parse::<usize>().unwrap() + 1,
            ListFrom::Token(token) => token.parse().unwrap(),
        }
    }

    fn ignoring_start_after(from: &ListFrom) -> usize {
        if matches!(from, ListFrom::Token(_)) { position(from) } else { 0 }
    }

    /// Lists a fake `store`, which is called with the position and the sequence number of each
    /// request. Returns the keys as numbers, and the error if there is one.
    fn list(
        after: Option<usize>,
        store: impl Fn(&ListFrom, usize) -> ObjectPage,
    ) -> (Vec<usize>, Option<S3Error>) {
        let mut pagination = Pagination::new(after.map(key));
        let mut numbers = Vec::new();
        let mut error = None;
        for index in 0..2 * IDLE_PAGES_MAX {
            match pagination.next_page(|from, _| Ok(store(from, index))) {
                Some(Ok(objects)) => {
                    numbers
                        .extend(objects.iter().map(|object| object.key.parse::<usize>().unwrap()));
                }
                Some(Err(cause)) => error = Some(cause),
                None => return (numbers, error),
            }
            assert!(pagination.seen.recent_count() <= 2 * (GENERATION_KEYS + KEYS_PER_REQUEST));
        }
        panic!("the listing does not end");
    }

    fn complete(numbers: Range<usize>) -> (Vec<usize>, Option<S3Error>) {
        (numbers.collect(), None)
    }

    fn looping(numbers: Range<usize>) -> (Vec<usize>, Option<S3Error>) {
        (numbers.collect(), Some(LOOP))
    }

    #[test]
    fn what_is_merely_repeated_is_skipped() {
        let overlapping = |from: &ListFrom, _| page_at(position(from).saturating_sub(3));
        assert_eq!(list(None, overlapping), complete(0..35));
        assert_eq!(list(Some(12), overlapping), complete(13..35));
        let goes_back_once =
            |from: &ListFrom, index| page_at(if index == 3 { 0 } else { position(from) });
        assert_eq!(list(None, goes_back_once), complete(0..35));
        let pauses =
            |_: &ListFrom, index| if index < 50 { page([], Some(index)) } else { page(0..5, None) };
        assert_eq!(list(None, pauses), complete(0..5));
    }

    #[test]
    fn a_store_that_goes_in_circles_ends_the_listing_with_an_error() {
        assert_eq!(list(None, |_, _| page_at(0)), looping(0..10));
        assert_eq!(list(None, |from, _| page_at(position(from) % 30)), looping(0..30));
        assert_eq!(list(None, |_, index| page(0..10, Some(index))), looping(0..10));
        assert_eq!(list(None, |_, index| page([], Some(index))), looping(0..0));
    }

    #[test]
    fn a_cycle_that_is_longer_than_the_memory_gives_no_duplicate() {
        let store = |_: &ListFrom, index: usize| {
            let first = index % 120 * 1000;
            page(first..first + 1000, Some(index))
        };
        assert!(list(None, store) == looping(0..120_000));
    }

    #[test]
    fn a_truncated_page_without_a_token_is_not_the_end() {
        let without_token = |first| ObjectPage { token: None, ..page_at(first) };
        assert_eq!(list(None, |from, _| without_token(position(from))), complete(0..35));
        assert_eq!(list(None, |_, _| without_token(0)), looping(0..10));
    }

    #[test]
    fn a_resumed_listing_repeats_nothing_from_before_its_cursor() {
        let store = |from: &ListFrom, _| page_at(ignoring_start_after(from));
        assert_eq!(list(Some(22), store), complete(23..35));
        assert_eq!(list(Some(99), store), (vec![], Some(PaginationError::CursorLost.into())));
        let ignores_tokens =
            |from: &ListFrom, _| page_at(position(from) - ignoring_start_after(from));
        assert_eq!(list(Some(4), ignores_tokens), looping(5..15));
    }

    #[test]
    fn keys_need_not_be_in_byte_order() {
        let descending = |from: &ListFrom, _| {
            let first = ignoring_start_after(from);
            page((first..first + 10).map(|index| 29 - index), (first < 20).then_some(first + 10))
        };
        assert_eq!(list(None, descending), ((0..30).rev().collect(), None));
        assert_eq!(list(Some(15), descending), ((0..15).rev().collect(), None));
    }
}
