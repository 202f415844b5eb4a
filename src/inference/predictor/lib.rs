//! Runs a model on this machine: encoded images go in, and rows come out.
//!
//! ```no_run
//! use std::fs::read;
//!
//! use dlc_runners::ModelLoader;
//! use dlc_model::{backend::Device, manifest::Manifest, postprocess::OutputRequest};
//! use dlc_predictor::{Predictor, RowSpec};
//! use dlc_types::model::precision::Precision;
//!
//! // The model runs in a subprocess, which is this program, started again.
//! dlc_runners::run_if_sandboxed();
//!
//! let manifest = Manifest::parse(&read("pets.toml")?, "pets.toml")?;
//! let spec = RowSpec::new(&OutputRequest::default(), &manifest)?;
//! println!("{:?}", spec.schema());
//!
//! let weights = [dlc_model::weights::WeightsFile::open("pets.onnx".as_ref())?];
//! let mut loader = ModelLoader::new(Device::Cpu, "bin".as_ref())?;
//! let mut predictor = Predictor::load(&mut loader, manifest, &weights, Precision::Full)?;
//! for row in predictor.predict(&[read("cat.jpg")?, read("dog.png")?], &spec)? {
//!     println!("{:?}", dlc_rows::Record::decode(&row.outcome));
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Stages
//!
//! ```text
//! files ──► decoder ──► Feed ──► Pass: model ──► postprocessor ──► rows
//!              │         ▲
//!              └──► Lookahead
//! ```
//!
//! All stages work at once: pooled threads decode while the runners compute. [`Predictor`] connects
//! the stages for files in memory. A caller that streams its files, and can retry them on other
//! machines, drives each [`Pass`] itself. It keeps the model busy between passes with a
//! [`Lookahead`].
//!
//! With `--tile` or `--each-box`, an image also has [`regions`]: its tiles, or the crops of its
//! boxes. There may be very many, so a pass can stop between two regions, and leave the rest of the
//! image to a later pass.
//!
//! `--also` adds extra models to the first model. They get their [`views`] from the same decoded
//! image. They run on each batch before the first model does, and their results wait as
//! [`extra_values`] for its rows.
//!
//! # Failures
//!
//! | what happens | result |
//! |---|---|
//! | A file cannot be decoded. | It gets an error row. |
//! | A decoder does not finish. | Its file gets an error row, and the [`pool`] replaces its thread. |
//! | A batch fails, but its runner passes the test image. | Each image runs again alone. One that fails again gets an error row. |
//! | A runner dies, or fails on the test image. | No image is blamed. The model is loaded again, and the batch goes into [`Quarantine`]. |
//! | A batch fails on a GPU or in 16 bits. | A safer execution computes it again: see [`checks`]. |
//! | A decoder kills this process. | The process that retries must call [`decoder::set_isolated`]. |

mod checks;
pub mod decoder;
mod extra_values;
mod feed;
mod lookahead;
mod model;
mod pass;
mod pool;
mod predictor;
mod quarantine;
mod region_input;
mod regions;
mod views;
mod warning;

pub use self::checks::CandidateChecks;
pub use self::feed::Feed;
pub use self::lookahead::Lookahead;
pub use self::model::{LoadedModel, RowSize, RowSpec};
pub use self::pass::{Pass, PassResult, PassTimes};
pub use self::predictor::{ImageFile, Predictor, Row};
pub use self::quarantine::Quarantine;
pub use self::warning::Warning;

#[cfg(test)]
mod tests;
