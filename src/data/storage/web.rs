//! Downloads the URLs in a dataset that is a list of images.
//!
//! A list is untrusted, so each URL and each redirect must be allowed by the node's owner: it must
//! be below a prefix given with `--share`, or be a public address on a node that allows all of
//! those. The temporary node that `dlc infer` starts if no cluster runs is such a node.
//!
//! The [`Downloader`] owns the threads. The module `schedule` chooses the next URL, `pacing` limits
//! the requests to each host, `lookups` schedules the DNS queries, and `client` makes one request.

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
