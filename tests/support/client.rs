//! A client of a test's cluster. Programs include this file by `#[path]`, because the package
//! `test-support` does not link `dlc`.

use std::net::SocketAddr;
use std::path::Path;

use dlc::client::Client;
use dlc::wire::secure::{Key, Keyring};

/// A client of the node at `addr`, with the key that all clusters of the tests have.
pub fn client(addr: SocketAddr) -> Client {
    let keys = vec![Key::new(test_support::KEY)];
    Client::new(addr, Keyring::new(Path::new("cluster.key"), keys))
}
