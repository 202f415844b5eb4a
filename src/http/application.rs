//! The extension point through which an application adds a page and its API to the server.

use crate::message::{Request, Response};

const HTML: &str = "text/html; charset=utf-8";
/// The start of every HTML document: metadata and the shared style sheet.
pub const PAGE_HEAD: &str = include_str!("web/head.html");
const API_SCRIPT: &str = include_str!("web/api.js");

/// A web application that is served beside the dashboard.
pub trait Application: Send + Sync {
    /// Returns the URL path of the application's page, without the leading slash.
    fn page_path(&self) -> &str;

    /// Returns the HTML of the page that follows [`PAGE_HEAD`].
    fn page(&self) -> &str;

    /// Returns the maximum body size of a POST `request`, in bytes.
    fn body_bytes_max(&self, request: &Request) -> u64;

    /// Handles an authenticated POST request.
    fn post(&self, request: &Request, body: Vec<u8>) -> Response;
}

/// Returns a complete HTML document with the shared head and the API client before `content`.
pub(crate) fn document(content: &str) -> Response {
    let html = format!("<!doctype html>{PAGE_HEAD}<script>{API_SCRIPT}</script>{content}");
    Response::new(200, HTML, html)
}
