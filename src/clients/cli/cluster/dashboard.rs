//! `dashboard`: prints the address of a node's dashboard, with a token that expires.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dlc_client::{Client, ask};
use dlc_messages::client::{ConnectionRequest, DashboardAddress, Reply};
use dlc_os::terminal::notice;
use dlc_types::JobId;
use serde_json::json;

use crate::{CommandError, CommandOutput, command_output};

const TOKEN_HOURS: u64 = 12;

/// Prints the address of the overview, or of the page of `job`.
///
/// # Errors
/// The node has no web server, or the request fails.
pub(crate) fn dashboard(
    client: &mut Client,
    job: Option<JobId>,
) -> Result<CommandOutput, CommandError> {
    let address = ask!(client.request(ConnectionRequest::Dashboard), Reply::Dashboard)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let expires = (now + Duration::from_hours(TOKEN_HOURS)).as_secs();
    // There is one token for each accepted cluster key. The first key is the current one.
    let token = client.keyring().expiring_tokens(expires).swap_remove(0);
    // A browser never sends the fragment to the server.
    let mut url = format!("{}dashboard#token={token}", address.url());
    url.extend(job.map(|job| format!("&job={job}")));
    notice(&format!(
        "For {TOKEN_HOURS} hours, this address lets anyone see results and images, and pause or \
         cancel jobs. It cannot submit jobs. {}",
        explain_access(&address)
    ));
    command_output(url.clone(), json!({ "url": url, "expires": expires }))
}

fn explain_access(DashboardAddress { addr, fingerprint }: &DashboardAddress) -> String {
    let port = addr.port();
    match fingerprint {
        Some(fingerprint) => format!("The certificate's fingerprint is {fingerprint}"),
        // A server without a certificate listens only on the loopback interface.
        None => format!(
            "From another machine than the node's, first run `ssh -L {port}:127.0.0.1:{port} HOST`"
        ),
    }
}
