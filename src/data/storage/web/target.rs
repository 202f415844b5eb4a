//! Interprets the URLs of lists and redirects, as Python's `requests` does.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_types::source::address::authority;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use ureq::http::Uri;
use url::{Position, Url};

use super::error::WebError;

const REDIRECTS_MAX: usize = 10;
/// The characters to percent-encode. Browsers leave them in a path or a query, but strict servers
/// refuse them.
const UNSAFE: &AsciiSet = &CONTROLS.add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

/// What to request next for one image: its URL in the dataset, or the target of a redirect.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) url: Url,
    /// How many redirects have led here.
    pub(super) redirects: usize,
}

impl Target {
    pub(super) fn parse(address: &str) -> Result<Target, WebError> {
        let url = Url::parse(&with_ascii_host(address)).map_err(|_| WebError::Invalid)?;
        Ok(Target { url, redirects: 0 })
    }

    /// Follows a redirect. Credentials are passed on only to the same server.
    pub(super) fn redirect(&self, location: &[u8]) -> Result<Target, WebError> {
        if self.redirects == REDIRECTS_MAX {
            return Err(WebError::TooManyRedirects);
        }
        let location = percent_encode(location, CONTROLS).to_string();
        let mut url = self.url.join(&location).map_err(|_| WebError::Invalid)?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(WebError::Invalid);
        }
        let is_same_server = url.host() == self.url.host()
            && url.port() == self.url.port()
            && (url.scheme() == self.url.scheme() || url.scheme() == "https");
        if is_same_server && url.username().is_empty() {
            url.set_username(self.url.username()).map_err(|()| WebError::Invalid)?;
            url.set_password(self.url.password()).map_err(|()| WebError::Invalid)?;
        }
        Ok(Target { url, redirects: self.redirects + 1 })
    }

    /// Returns the scheme, host and port.
    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Returns the URL without its credentials and its fragment.
    pub(super) fn uri(&self) -> Result<Uri, WebError> {
        let path = &self.url[Position::BeforePath..Position::AfterQuery];
        let text = format!("{}{}", self.origin(), percent_encode(path.as_bytes(), UNSAFE));
        text.parse().map_err(|_| WebError::Invalid)
    }

    /// Returns the header `Authorization` for the URL's user and password.
    pub(super) fn authorization(&self) -> Option<String> {
        let pair = format!("{}:{}", self.url.username(), self.url.password().unwrap_or_default());
        let decoded = Vec::from_iter(percent_decode_str(&pair));
        (pair != ":").then(|| format!("Basic {}", BASE64_STANDARD.encode(decoded)))
    }
}

/// Encodes an international host name as Punycode. The crate `url` is compiled without the Unicode
/// tables for that.
fn with_ascii_host(address: &str) -> String {
    let server = authority(address).rsplit('@').next().unwrap_or_default();
    let host = server.split(':').next().unwrap_or_default();
    let encode = |label: &str| match idna::punycode::encode_str(&label.to_lowercase()) {
        Some(encoded) if !label.is_ascii() => format!("xn--{encoded}"),
        _ => label.into(),
    };
    address.replacen(host, &Vec::from_iter(host.split('.').map(encode)).join("."), 1)
}
