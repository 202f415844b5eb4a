//! Chooses the rows that a job's page shows.

use dlc_evaluation::tile::{correction, predictions};
use dlc_model::postprocess::class_names::ClassNames;
use dlc_types::model::OutputKind;
use dlc_types::row::Row;

/// The conditions on a row. A detector's row passes if any of its boxes passes.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Filter {
    pub(crate) label: Option<String>,
    /// The exclusive upper limit on the confidence.
    pub(crate) below: Option<f32>,
    /// Whether only rows with a wrong label pass.
    pub(crate) wants_mistakes: bool,
    /// Whether only error rows pass.
    pub(crate) wants_errors: bool,
}

impl Filter {
    /// Returns whether every row passes.
    pub(super) fn is_empty(&self) -> bool {
        *self == Filter::default()
    }

    /// Tests a `row` of this `kind`. `names` has the classes of its model.
    pub(super) fn accepts(&self, row: &Row, kind: OutputKind, names: &ClassNames) -> bool {
        if self.wants_errors && !row.outcome.is_error() {
            return false;
        }
        // Without a condition on them, rows that have no predictions pass too.
        if self.label.is_none() && self.below.is_none() && !self.wants_mistakes {
            return true;
        }
        predictions(kind, &row.outcome).iter().any(|(label, confidence)| {
            let is_mistake = || kind.is_classifier() && correction(row, label, names).is_some();
            self.label.as_ref().is_none_or(|wanted| wanted == label)
                && self.below.is_none_or(|limit| *confidence < limit)
                && (!self.wants_mistakes || is_mistake())
        })
    }
}
