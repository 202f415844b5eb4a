//! Thread `names`: looks up the hosts that the user named, again and again, because their addresses may change and the
//! name service may come up later than the node.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::config::{Host, NamedAddresses, NodeArguments};
use crate::membership::ping::{PingCommand, PingHandle};

/// How often the names are looked up.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// The next round tells `ping` again.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells `ping` about each change. Ends when `stop` closes.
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
