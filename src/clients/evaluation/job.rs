//! The interface through which an evaluation reads a job, and the reasons why a job cannot be
//! evaluated.

use dlc_types::JobId;
use dlc_types::row::{Row, RowImage};

use crate::metrics::TooManyClasses;
use crate::summary::Origin;

/// The bytes of one image of a page.
pub enum Picture {
    /// The image's file, which is untrusted.
    File(Vec<u8>),
    /// A JPEG of the requested size.
    Thumbnail(Vec<u8>),
}

/// The images that a page shows.
pub trait Thumbnails {
    /// Returns the `image` of a row, or `None` if it has changed or cannot be read. The page needs
    /// `side` pixels on the longer side.
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture>;
}

/// Without images, a page shows their names.
impl<T: Thumbnails> Thumbnails for Option<T> {
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        self.as_mut()?.picture(image, side)
    }
}

/// The rows and the images of a job that has ended. They may come from the table that it wrote.
pub trait EndedJob: Thumbnails {
    /// Why the job's rows cannot be read or evaluated.
    type Error: From<EvaluationError>;

    /// Calls `visit` with each row in order. `action` describes the pass in a progress bar.
    ///
    /// # Errors
    /// A row cannot be read, or `visit` fails.
    fn for_each_row(
        &mut self,
        action: &'static str,
        visit: impl FnMut(Row) -> Result<(), EvaluationError>,
    ) -> Result<(), Self::Error>;
}

/// Why a job cannot be evaluated.
#[derive(Debug, thiserror::Error)]
pub enum EvaluationError {
    /// The job was cancelled or has failed before its first row.
    #[error("{0} has no rows, so there is nothing to evaluate")]
    NoRows(Origin),
    /// No figure would describe one model on one dataset.
    #[error(transparent)]
    Unrepresentative(#[from] crate::Obstacle),
    /// There are too many distinct true labels for them to be classes.
    #[error(transparent)]
    TooManyClasses(#[from] TooManyClasses),
    /// The rows have no predicted labels.
    #[error(
        "{0} has only embeddings, maps or raw outputs, and no labels to evaluate: run `infer` with \
         a classifier as its first model. A classifier's table must keep the order of its columns \
         `file`, `label`, `confidence` and `error`"
    )]
    NoPredictions(Origin),
    /// A detection job was given neither true boxes nor a report to write.
    #[error(
        "{0} has detected objects: give their true boxes with --annotations FILE.json, in the \
         COCO format, or draw the detections with --report FILE.html"
    )]
    NoAnnotations(Origin),
    /// True boxes were given for a job that is not a detection job.
    #[error(
        "{0} has no boxes to compare with --annotations, because its model did not run as a \
         detector: omit the option, or run `infer` with a detector"
    )]
    NoBoxes(Origin),
    /// The annotations match none of the job's images.
    #[error(
        "no row of {origin} is of an annotated image: it has files such as {row:?}, and the \
         annotations {}. A `file_name` must be the path below the dataset's directory, or end in a \
         base name that only one image has",
        if .image.is_empty() { "have none".into() } else { format!("such as {:?}", .image) }
    )]
    NoAnnotatedRow {
        /// The job or the table.
        origin: Origin,
        /// The `file` of one of the job's rows, as an example.
        row: String,
        /// The name of an annotated image, or empty if there is none.
        image: String,
    },
    /// No row has a true label.
    #[error(
        "job {job} cannot be evaluated, because the dataset {dataset:?} had no true labels for its \
         rows. They come from `labels.csv` in the dataset's directory (columns `file` and \
         `label`), or else from the names of its subdirectories. A job keeps the labels that it \
         began with: add them, upload the dataset again unless it is read in place, and run \
         `infer` again. A `labels.csv` that is malformed or names other paths is ignored"
    )]
    NoTruth {
        /// The job.
        job: JobId,
        /// The job's dataset.
        dataset: String,
    },
    /// The table with this name was given without its dataset.
    #[error(
        "the table {0} holds no true labels: add `--dataset DATASET`, with the dataset that you \
         gave `infer`"
    )]
    NoDataset(String),
    /// This dataset has no true label for any row of a table.
    #[error(
        "the dataset {0} has no true labels for the table's rows: use one subdirectory per class, \
         a labels.csv with the columns `file` and `label`, a column `label` in Parquet files or \
         lists, or `.cls` members in tar shards. The predictions in a table of results do not count"
    )]
    UnlabelledDataset(String),
}
