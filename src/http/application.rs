//! The extension point through which an application adds a page and its API to the server.

use crate::HttpError;
use crate::inference::Inference;
use crate::message::{Request, Response};
use crate::page::Page;

/// A web application that is served beside the dashboard.
pub trait Application: Send + Sync {
    /// Returns the application's page.
    fn page(&self) -> &'static Page;

    /// Returns the maximum body size of a POST `request`, in bytes.
    fn body_bytes_max(&self, request: &Request) -> u64;

    /// Handles an authenticated POST request for a path that the server does not handle itself.
    ///
    /// # Errors
    ///
    /// Returns the error response to send, which is 404 for an unknown path.
    fn post(
        &self,
        inference: &Inference,
        request: &Request,
        body: Vec<u8>,
    ) -> Result<Response, HttpError>;
}
