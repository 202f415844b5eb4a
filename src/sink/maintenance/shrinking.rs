//! Keeps a table from losing many of its results by accident.
//!
//! An emptied list, a truncated shard or a missing mount can look exactly like a deliberate
//! deletion. No rule recognizes all such accidents, but each of them makes the table much smaller.
//! So the results of vanished inputs are protected if the table would shrink by more than a tenth:
//! they stay in the table, and are reported as stale, until the user gives `--allow-change size`.

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::TableChange;
use rangemap::RangeSet;

use crate::table::destination::Editor;
use crate::table::{count, result_serials, serials_of};

/// Any table may lose this many results without `--allow-change size`, so that a few deletions from
/// a small dataset do not count as an accident.
const FREE_LOSS: u64 = 10;

/// Returns whether a table with only this many `results` would have shrunk too much: by more than a
/// tenth and more than `FREE_LOSS` results, without `--allow-change size`.
pub(crate) fn is_too_few(editor: &Editor, results: u64) -> bool {
    let is_allowed = editor.orders.parts.allowed_changes.contains(&TableChange::Size);
    if is_allowed || failpoints::is_active(Failpoint::TableShrinksUnasked) {
        return false;
    }
    let baseline = editor.destination.lease.record.settings.baseline_results.unwrap_or(0);
    let loss = baseline.saturating_sub(results);
    loss > FREE_LOSS && loss > baseline / 10
}

/// Counts the results that the run has written, and the earlier results that its inputs have
/// `claimed` and left in place. Earlier results also stay if the run could not read their directory
/// or shard. They are not counted, because finding them requires reading parts.
pub(crate) fn count_confirmed_results(editor: &Editor, claimed: &RangeSet<u64>) -> u64 {
    let first_epoch = editor.destination.lease.record.first_epoch;
    let earlier = editor.destination.table.earlier(first_epoch);
    let own = editor.destination.table.own(first_epoch);
    let mut kept = &result_serials(earlier) & claimed;
    for replaced in serials_of(own.clone()) {
        kept.remove(replaced);
    }
    count(&kept) + count(&result_serials(own))
}
