//! The `keys` thread: reloads the cluster key file, so that keys can be rotated without a restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::shared::Shared;

/// How often the cluster key file is reloaded.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the `keys` thread, which reloads the cluster keys and keeps the HTTP API token in
/// `token_file` up to date. It exits when `stop` is closed.
pub(crate) fn start_key_reloader(
    shared: &Arc<Shared>,
    token_file: Option<PathBuf>,
    stop: Receiver<()>,
) -> Result<(), String> {
    let thread_shared = shared.clone();
    shared.supervisor.spawn("keys", move || {
        let write_token = || {
            if let Some(path) = &token_file
                && let Err(error) = thread_shared.keyring.write_token(path)
            {
                log::warn!(
                    "cannot write the API token to {}, so scripts cannot authenticate: {error}",
                    path.display()
                );
            }
        };
        write_token();
        let file = thread_shared.keyring.path().display();
        let mut changes = 0;
        while stop.recv_timeout(KEY_RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            match thread_shared.keyring.reload() {
                Ok(true) => {
                    changes += 1;
                    log::info!("reloaded the cluster keys in {file} (change {changes})");
                    thread_shared.connections.close_revoked(&thread_shared.keyring);
                    write_token();
                }
                Err(error) => {
                    log::warn!("cannot reload the cluster keys, keeping the current ones: {error}");
                }
                Ok(false) => {}
            }
        }
        Ok(())
    })
}
