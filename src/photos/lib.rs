//! The photo sorter, an application on top of the cluster client: a web page that sorts photos, XMP
//! keywords, sorted directories (`--sort-into`), and an HTML report.

pub mod api;
mod error;
mod jpeg_metadata;
pub mod keywords;
pub mod report;
pub mod sort;
mod xmp;

pub use self::error::PhotoError;
pub use self::jpeg_metadata::MetadataError;
pub use self::xmp::XmpError;
