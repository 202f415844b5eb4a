//! The `dns` thread: periodically re-resolves the configured host names, because their addresses
//! may change and DNS may become available only after the node has started.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::config::{Host, NamedAddresses, NodeArguments};
use crate::membership::ping::{PingCommand, PingHandle};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// A send that times out is retried after the next lookup.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports address changes to the `ping` thread until `stop` is closed.
pub(crate) fn run(
    arguments: &NodeArguments,
    stop: &Receiver<()>,
    ping: &PingHandle,
) -> Result<(), String> {
    let mut known = NamedAddresses::find(arguments, Host::literal);
    loop {
        let look_up = |host: &Host| {
            let address = host.look_up();
            address.inspect_err(|error| log::debug!("{error}")).ok()
        };
        let found = NamedAddresses::find(arguments, look_up);
        if found != known && ping.send(PingCommand::Named(found.clone()), SEND_TIMEOUT) {
            known = found;
        }
        if stop.recv_timeout(LOOKUP_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return Ok(());
        }
    }
}
