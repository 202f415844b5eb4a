//! A shared part of a web server.

use percent_encoding::percent_decode_str;
use url::{Origin, Url};

/// The URLs with one scheme, host and port whose paths begin with the same names.
#[derive(Clone, Debug)]
pub(crate) struct UrlPrefix {
    origin: Origin,
    names: Vec<Vec<u8>>,
}

impl UrlPrefix {
    /// Returns `None` unless `text` is a URL without a user, a query and a fragment.
    pub(crate) fn parse(text: &str) -> Option<UrlPrefix> {
        let url = Url::parse(text).ok()?;
        let is_plain = url.username().is_empty()
            && url.password().is_none()
            && url.query().is_none()
            && url.fragment().is_none();
        if !is_plain {
            return None;
        }
        let mut names = names(&url)?;
        names.pop_if(|last| last.is_empty());
        Some(UrlPrefix { origin: url.origin(), names })
    }

    pub(crate) fn contains(&self, url: &Url) -> bool {
        url.origin() == self.origin && names(url).is_some_and(|path| path.starts_with(&self.names))
    }
}

/// Returns the decoded names of a path, or `None` if a server could take one as a step upward.
/// Parsing has already resolved `..` and `%2e%2e`, but not `..%2f`, `..;` or `%252e%252e`.
fn names(url: &Url) -> Option<Vec<Vec<u8>>> {
    let names =
        Vec::from_iter(url.path_segments()?.map(|segment| percent_decode_str(segment).collect()));
    let goes_up = |name: &Vec<u8>| {
        let twice_decoded: Vec<u8> = percent_encoding::percent_decode(name).collect();
        twice_decoded.split(|byte| b"/\\;\0".contains(byte)).any(|part| part.trim_ascii() == b"..")
    };
    (!names.iter().any(goes_up)).then_some(names)
}
