//! A sandbox for a workload without state, whose process can be replaced at any time.

use serde::de::DeserializeOwned;

use super::{OWN_PROGRAM, Sandbox, SandboxError};

/// Starts this program as a sandbox on the first request, and again after the process has ended.
pub struct OnDemandSandbox {
    workload: &'static str,
    process: Option<Sandbox>,
}

impl OnDemandSandbox {
    /// Creates a sandbox that will run the code named `workload`, such as the image decoder
    /// `decode`.
    pub fn new(workload: &'static str) -> OnDemandSandbox {
        OnDemandSandbox { workload, process: None }
    }

    /// Returns whether there is a live process.
    pub fn is_running(&self) -> bool {
        self.process.as_ref().is_some_and(Sandbox::is_running)
    }

    /// Sends the concatenation of `parts` as one request, and first starts the process if it is not
    /// running. See [`Sandbox::request`].
    ///
    /// # Errors
    ///
    /// Returns the workload's error, or a [`SandboxError`] if the process dies or cannot start.
    pub fn request<E>(&mut self, parts: &[&[u8]]) -> Result<Vec<u8>, E>
    where
        E: DeserializeOwned + From<SandboxError>,
    {
        self.process.take_if(|process| !process.is_running());
        let process = match &mut self.process {
            Some(process) => process,
            None => {
                // The process needs no shared memory (0 bytes), and no extra library directory.
                let started = Sandbox::start(OWN_PROGRAM.as_ref(), &[self.workload], 0, None)?;
                self.process.insert(started)
            }
        };
        process.request(parts)?
    }
}
