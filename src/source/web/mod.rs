//! Downloads the URLs in a dataset that is a list of images.
//!
//! A list may come from anywhere, so each URL and each redirect must be shared: it is below a
//! prefix that the node's owner has named with `--share`, or all public addresses are shared, as on
//! the temporary node that `dlc infer` starts if no cluster runs.
//!
//! The [`Downloader`] has the threads. Its `schedule`, the `pacing` of each host and the `lookups`
//! of their names decide what the threads do, and the `client` makes one request.

mod body;
mod client;
mod downloader;
mod error;
mod forwarding;
mod lookups;
mod pacing;
mod public;
mod resolver;
mod schedule;
mod share;
mod target;
#[cfg(test)]
mod tests;

pub use self::body::Body;
pub(crate) use self::client::WebClient;
pub use self::downloader::Downloader;
pub use self::error::WebError;
pub(crate) use self::share::UrlShare;
