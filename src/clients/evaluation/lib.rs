//! Compares the rows of an ended job, or of a table, with the ground truth. It reads them through
//! [`EndedJob`], and knows nothing else of the cluster.
//!
//! | module | purpose |
//! |---|---|
//! | [`metrics`] | accuracy, precision, recall and the confusion matrix |
//! | [`classification`] | applies them to a job, and puts the result into words |
//! | [`detection`] | COCO's mean average precision (mAP) |
//! | [`duplicates`] | groups the rows whose embeddings are nearly the same |
//! | [`report`] | the HTML page of `--report`, in `evaluate`, `infer`, `train`, `search` and `duplicates` |
//! | [`tile`] | draws one row, and finds its nearest neighbors, for a report or for a job's page |
//! | [`linear_probe`] | fits a linear probe to labelled embeddings, and validates it |
//! | `score`, `overlap` | the accuracy that `infer` and a job's page show; whether the model has learned the images |
//! | `spelling` | finds the label that a user has probably meant |

pub mod classification;
pub mod detection;
pub mod duplicates;
mod job;
pub mod linear_probe;
pub mod metrics;
mod overlap;
pub mod report;
mod score;
mod spelling;
mod summary;
#[cfg(test)]
mod tests;
pub mod tile;

pub use self::job::{EndedJob, EvaluationError, Picture, Thumbnails};
pub use self::overlap::Overlap;
pub use self::score::{NoScore, Score};
pub use self::summary::{Classes, Obstacle, Origin, RowsSummary};
