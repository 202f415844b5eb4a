//! The `keys` thread: reloads the cluster key file, so that keys can be rotated without a restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dlc_transport::secure::TokenScope;

use crate::shared::Shared;
use crate::system::SystemError;

/// How often the cluster key file is reloaded.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the `keys` thread, which reloads the cluster keys and keeps the HTTP tokens in
/// `token_files` up to date. It exits when `stop` is closed.
pub(crate) fn start_key_reloader(
    shared: &Arc<Shared>,
    token_files: Vec<(TokenScope, PathBuf)>,
    stop: Receiver<()>,
) -> Result<(), SystemError> {
    let thread_shared = shared.clone();
    shared.supervisor.spawn("keys", move || run(&thread_shared, &token_files, &stop))
}

fn run(shared: &Shared, token_files: &[(TokenScope, PathBuf)], stop: &Receiver<()>) {
    let keyring = &shared.keyring;
    let write_tokens = || {
        for (scope, path) in token_files {
            if let Err(error) = keyring.write_token(*scope, path) {
                let path = path.display();
                log::warn!("cannot write {path}, so HTTP clients cannot authenticate: {error}");
            }
        }
    };
    write_tokens();
    let file = keyring.path().display();
    let mut changes = 0;
    while stop.recv_timeout(KEY_RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        match keyring.reload() {
            Ok(true) => {
                changes += 1;
                log::info!("reloaded the cluster keys in {file} (change {changes})");
                shared.connections.close_revoked(keyring);
                write_tokens();
            }
            Err(error) => {
                log::warn!("cannot reload the cluster keys, keeping the current ones: {error}");
            }
            Ok(false) => {}
        }
    }
}
