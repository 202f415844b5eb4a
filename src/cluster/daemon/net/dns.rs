//! The `dns` thread: periodically re-resolves the configured host names, because their addresses
//! may change and DNS may become available only after the node has started.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::config::{HostPort, NodeArguments, ResolvedHosts};
use crate::ping_handle::{PingCommand, PingHandle};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait for space in the channel to `ping`. A failed send is retried after the next
/// lookup.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports address changes to the `ping` thread until `stop` is closed.
pub(crate) fn run(arguments: &NodeArguments, stop: &Receiver<()>, ping: &PingHandle) {
    // Hosts that are IP literals need no lookup, so they count as already reported.
    let mut reported = ResolvedHosts::resolve_with(arguments, HostPort::literal);
    loop {
        let resolve = |host: &HostPort| {
            let address = host.resolve();
            address.inspect_err(|error| log::debug!("{host}: {error}")).ok()
        };
        let resolved = ResolvedHosts::resolve_with(arguments, resolve);
        if resolved != reported && ping.send(PingCommand::Resolved(resolved.clone()), SEND_TIMEOUT)
        {
            reported = resolved;
        }
        if stop.recv_timeout(LOOKUP_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}
