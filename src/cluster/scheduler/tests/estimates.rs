//! What the log's splits say about a job's total, and which shards of a rerun are verified.

use dlc_types::JobId;
use dlc_types::parts::{Identity, InputState, NamedIdentity, Verdict};
use dlc_types::source::listing::{Cursor, CursorId, Findings, ListedPage};

use super::{Log, shards_of};
use crate::leader::apply_verdicts;

const JOB: JobId = JobId(0);

fn up_to(read_bytes: u64) -> Findings {
    let next = Cursor { read_bytes, ..Cursor::at(read_bytes.to_le_bytes().into()) };
    Findings { next: Some(next), ..Findings::default() }
}

/// Returns what is left of a page with a shard of 1,000 bytes for each of `states`, which 40,000
/// bytes of further shards follow.
fn look_up(states: &[InputState]) -> Findings {
    let identity = NamedIdentity { identity: Identity::of_shard(b"a.tar", 0), name: "a".into() };
    let findings = Findings {
        next: up_to(0).next,
        unlisted_bytes: Some(40_000),
        ..shards_of(&vec![1_000; states.len()])
    };
    let shard_identities = vec![identity; states.len()];
    let mut page = ListedPage { findings, shard_identities, ..ListedPage::default() };
    let verdicts = states.iter().map(|&state| Verdict { state, claimed: 0..0, known_as: None });
    apply_verdicts(JOB, 0, &Vec::from_iter(verdicts), &mut page);
    page.findings
}

#[test]
fn shards_count_by_their_size_and_an_unreadable_shard_says_nothing_about_the_others() {
    let mut log = Log::new(None, shards_of(&[100, 1_000_000, 9_000]));
    log.add_range(1, 10, Findings::default());
    log.add_range(2, 1, Findings { is_unreadable: true, ..Findings::default() });
    assert_eq!(log.job().estimate_total(), Some(911));
    log.add_range(3, 950, Findings::default());
    assert_eq!((log.job().estimate_total(), log.job().total), (None, 961));
}

#[test]
fn the_estimate_stays_within_the_limit() {
    for (limit, expected) in [(50, 50), (5_000, 100)] {
        let mut log = Log::new(Some(limit), shards_of(&[1_000]));
        log.add_range(1, 10, up_to(100));
        assert_eq!(log.job().estimate_total(), Some(expected));
    }
}

#[test]
fn there_is_no_estimate_until_the_unlisted_shards_are_counted() {
    let page =
        |unlisted_bytes| Findings { next: up_to(0).next, unlisted_bytes, ..shards_of(&[100]) };
    let mut log = Log::new(None, page(None));
    log.add_range(1, 10, Findings::default());
    assert_eq!(log.job().estimate_total(), None);
    // The last page comes from another node, which has only begun to count.
    for unlisted_bytes in [Some(800), None] {
        log.add_page(page(unlisted_bytes));
        assert_eq!(log.job().estimate_total(), Some(100));
    }
}

#[test]
fn a_rerun_expects_as_many_unchanged_shards_as_its_last_page_had() {
    use InputState::{New, Unchanged};
    let mut log = Log::new(None, look_up(&[Unchanged; 4]));
    log.add_page(look_up(&[Unchanged, New, Unchanged, Unchanged]));
    log.add_range(1, 10, Findings::default());
    assert_eq!(log.job().estimate_total(), Some(110));
}

#[test]
fn the_unchanged_start_of_a_resumed_shard_soon_stops_lowering_the_estimate() {
    let mut log = Log::new(None, shards_of(&[100_000]));
    for range in 1..=50 {
        log.add_range(1, 0, Findings { unchanged: 100, ..up_to(range * 1_000) });
    }
    for range in 51..=53 {
        log.add_range(1, 100, up_to(range * 1_000));
    }
    let estimate = log.job().estimate_total().unwrap();
    assert!((4_000..=5_000).contains(&estimate), "{estimate}");
}

#[test]
fn only_a_changed_shard_is_verified_and_only_once() {
    let page = look_up(&[InputState::Changed, InputState::New, InputState::Incomplete]);
    let needs = Vec::from_iter(page.shards.iter().map(|shard| shard.needs_verification));
    assert_eq!(needs, [true, false, false]);
    let mut log = Log::new(None, page);
    log.add_range(1, 10, up_to(100));
    assert!(!log.listing().cursors[&CursorId(1)].needs_verification);
    assert!(!log.listing().split_of(0).cursor.needs_verification);
}
