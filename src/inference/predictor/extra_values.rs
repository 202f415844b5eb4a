//! Holds the values of an image's extra columns until they can be appended to its row.
//!
//! The row comes from the job's first model. The extra values come from `--metadata`, and from the
//! models that `--also` runs on the same image.

use dlc_image::metadata::FileMetadata;
use dlc_model::postprocess::{detection, extras};
use dlc_rows::{Record, Value};
use dlc_types::job::OutputSpec;
use dlc_types::outcome::Outcome;

/// What `--also` and `--metadata` add to the row of one image.
#[derive(Default)]
pub(crate) struct ExtraValues {
    /// The result of each model of `--also` that has run.
    pub(crate) results: Vec<Value>,
    /// The metadata of the image file, if the job has the column `metadata`.
    pub(crate) metadata: Option<Box<FileMetadata>>,
    /// The width and height after EXIF rotation, for the column `metadata`. They are unknown if the
    /// image is decoded only for its tiles.
    pub(crate) size: Option<(u32, u32)>,
}

impl ExtraValues {
    /// Adds these values to the row of the job's first model in `outcome`. An error stays as it is.
    pub(crate) fn complete(mut self, outcome: Outcome, spec: &OutputSpec) -> Outcome {
        let Ok(row) = Record::decode(&outcome) else { return outcome };
        // The job's list of columns comes from a client, so it may not match the models. Values
        // would then end up in the wrong columns.
        if self.results.len() != spec.also.len() {
            return Outcome::Error(
                "the job has other columns than its models: report a bug".into(),
            );
        }
        if let Some(metadata) = self.metadata {
            let size = self.size.unwrap_or_else(|| {
                let found = detection::of_row(&outcome).expect("tiles give the row of a detector");
                (found.width, found.height)
            });
            self.results.push(extras::metadata_value(size, *metadata));
        }
        extras::append(spec, row, self.results)
    }
}
