//! The extension point through which an application adds a page and its API to the server.

use crate::message::{Request, Response};
use crate::page::Page;

/// A web application that is served beside the dashboard.
pub trait Application: Send + Sync {
    /// Returns the application's page.
    fn page(&self) -> &'static Page;

    /// Returns the maximum body size of a POST `request`, in bytes.
    fn body_bytes_max(&self, request: &Request) -> u64;

    /// Handles an authenticated POST request.
    fn post(&self, request: &Request, body: Vec<u8>) -> Response;
}
