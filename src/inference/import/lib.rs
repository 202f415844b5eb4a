//! Turns a user's model into the weights and the manifest that a node loads. It needs no cluster.
//!
//! ```no_run
//! # fn main() -> Result<(), dlc_import::ImportError> {
//! if let Some(model) = dlc_import::resolve("timm/resnet18.a1_in1k", &Default::default())? {
//!     println!("{} has {} labels", model.origin, model.manifest.labels.len());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Each module uses only those below it:
//!
//! | module | purpose |
//! |---|---|
//! | `resolve` | decides whether a name is an ONNX file, a directory or a repository |
//! | `commits` | decides which commit a name on Hugging Face stands for |
//! | `export` | gives a checkpoint a shipped graph, or exports it to ONNX and verifies the export |
//! | `hub` | downloads files from Hugging Face |
//! | [`identity`] | says what determines the rows of a model |
//! | `prepare` | derives the manifest of an ONNX file |
//! | `tasks`, `detectors`, `roles` | decide what the outputs mean |
//! | `exporters` | collects the metadata that each exporter writes |
//! | `labels` | reads label files, and compares lists of labels |
//! | `ultralytics` | knows the tasks of that library |
//! | `preprocessor` | derives the image preprocessing from that metadata |
//! | `conflict` | words the refusal of sources that contradict each other |
//! | `directory`, `file_names` | find and read the files of an untrusted model |
//! | `copies` | keeps dlc's own copy of a user's ONNX file |
//!
//! # Terms
//!
//! - *Shipped graph*: The ONNX graph of a popular model, without weights, that is compiled into
//!   dlc. Such a model needs no exporter.

mod commits;
mod conflict;
mod copies;
mod detectors;
mod directory;
mod export;
mod exporters;
mod file_names;
mod hub;
pub mod identity;
mod labels;
mod prepare;
mod preprocessor;
mod resolve;
mod roles;
mod tasks;
mod ultralytics;

pub use self::commits::{RefreshError, Snapshot};
pub use self::copies::weights_cache;
pub use self::directory::{ReadError, read_onnx_file};
pub use self::export::{ExportError, ShippedModel, check_description, shipped_models};
pub use self::file_names::{ONNX_FILES, has_model, is_onnx_path};
pub use self::hub::address::AddressError;
pub use self::hub::{DownloadError, HubError, Repository};
pub use self::prepare::PrepareError;
pub use self::resolve::{
    ImportError, ImportedModel, embed_texts, embed_texts_from_directory, embed_texts_from_hub,
    hub_repository, resolve, resolve_snapshot, zero_shot_head,
};
