//! The arguments of `node` that give each endpoint its server.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use dlc_endpoint::{
    DEFAULT_REQUESTS, KEY_VARIABLE, Key, REQUESTS_MAX, Server, ServerError, check_name,
};

/// The OpenAI-compatible servers that a node may call.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EndpointArguments {
    /// An OpenAI-compatible server that jobs may call as NAME, such as
    /// vlm=http://localhost:8000/v1. Each node may have its own server for a name. May be repeated
    #[arg(long, value_name = "NAME=URL", value_delimiter = ',', env = "DLC_ENDPOINT")]
    #[arg(hide_env_values = true)]
    endpoint: Vec<String>,
    /// File with the key of the endpoint. With several endpoints, write NAME=FILE for each key
    /// [default: the key in DLC_ENDPOINT_KEY, or none]
    #[arg(long, value_name = "FILE", value_delimiter = ',', env = "DLC_ENDPOINT_KEY_FILE")]
    endpoint_key_file: Vec<String>,
    /// Maximum number of requests in flight to each endpoint
    #[arg(long, value_name = "N", default_value_t = DEFAULT_REQUESTS, env = "DLC_ENDPOINT_REQUESTS")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(REQUESTS_MAX)))]
    endpoint_requests: u32,
}

/// Why the arguments about endpoints were rejected. No message repeats a URL or a key.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// A value of `--endpoint` has no name.
    #[error("--endpoint takes NAME=URL, such as vlm=http://localhost:8000/v1")]
    NoName,
    /// Two values of `--endpoint` have this name.
    #[error("--endpoint defines `{0}` twice: start one node for each server")]
    Repeated(String),
    /// A key does not say which of several endpoints it belongs to.
    #[error(
        "a key must belong to exactly one --endpoint: write --endpoint-key-file NAME=FILE, and \
         unset {KEY_VARIABLE}"
    )]
    AmbiguousKey,
    /// The file with a key cannot be read. Its path is not shown, because a user may have given the
    /// key itself in its place.
    #[error("cannot read the file of --endpoint-key-file for `{0}`: {1}")]
    Unreadable(String, io::Error),
    /// A name, a URL or a key is invalid.
    #[error("--endpoint: {0}")]
    Server(#[from] ServerError),
}

impl EndpointArguments {
    /// Returns the endpoint that each key file names, if it names one, and its path.
    fn named_key_files(&self) -> impl Iterator<Item = (Option<&str>, &Path)> {
        self.endpoint_key_file.iter().map(|value| match value.split_once('=') {
            Some((name, file)) if check_name(name).is_ok() => (Some(name), file.as_ref()),
            _ => (None, value.as_ref()),
        })
    }

    pub(super) fn key_files(&self) -> Vec<PathBuf> {
        self.named_key_files().map(|(_, file)| file.into()).collect()
    }

    /// Reads the keys, and returns the server of each endpoint.
    pub(super) fn servers(&self) -> Result<BTreeMap<String, Server>, EndpointError> {
        let mut servers = BTreeMap::new();
        for value in &self.endpoint {
            let (name, url) = value.split_once('=').ok_or(EndpointError::NoName)?;
            check_name(name)?;
            let server = Server::new(url.parse()?, self.key_of(name)?, self.endpoint_requests)?;
            if servers.insert(name.to_string(), server).is_some() {
                return Err(EndpointError::Repeated(name.into()));
            }
        }
        for (name, _) in self.named_key_files() {
            if !name.map_or(servers.len() == 1, |name| servers.contains_key(name)) {
                return Err(EndpointError::AmbiguousKey);
            }
        }
        Ok(servers)
    }

    fn key_of(&self, endpoint: &str) -> Result<Option<Key>, EndpointError> {
        let mut files = self.named_key_files();
        if let Some((_, file)) = files.find(|(name, _)| name.is_none_or(|name| name == endpoint)) {
            let text = std::fs::read_to_string(file)
                .map_err(|error| EndpointError::Unreadable(endpoint.into(), error))?;
            return Ok(Key::parse(&text)?);
        }
        let variable = std::env::var_os(KEY_VARIABLE).unwrap_or_default();
        let key = Key::parse(&variable.to_string_lossy())?;
        if key.is_some() && self.endpoint.len() > 1 {
            return Err(EndpointError::AmbiguousKey);
        }
        Ok(key)
    }
}
