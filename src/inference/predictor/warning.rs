//! Why a row needs attention, although it is no error row.

use std::fmt;

/// Why a row is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The second model, which runs on the crops of a detector's boxes, has no result for one box.
    FailedCrop,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Warning::FailedCrop => "the second model has no result for a box: see its `crop.error`",
        })
    }
}
