//! A client of the S3 protocol, with the configuration and the credentials of the AWS tools.
//!
//! A presigned URL grants access just as a credential does. Errors therefore contain no URL, and no
//! text from the server's response except its error code.

mod client;
mod config;
mod error;
mod pagination;
mod profile;
mod renewal;
mod responses;
mod roles;
mod speed;
#[cfg(test)]
mod tests;

pub(crate) use self::client::{Client, Download};
pub(crate) use self::config::ConfigError;
pub(crate) use self::error::S3Error;
pub use self::pagination::FIRST_KEYS;
pub(crate) use self::pagination::{ListFrom, Pagination};
pub(crate) use self::responses::{ListedObject, ObjectPage};
