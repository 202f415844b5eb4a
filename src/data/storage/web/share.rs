//! The URLs that one `--share` option allows a node to fetch.

use percent_encoding::percent_decode_str;
use url::{Origin, Url};

#[derive(Clone, Debug)]
pub(crate) enum UrlShare {
    /// The URLs with this scheme whose hosts have only public addresses.
    Public(String),
    /// The URLs with one scheme, host and port whose paths begin with the same segments.
    Prefix { origin: Origin, names: Vec<Vec<u8>> },
}

impl UrlShare {
    /// Returns the permission to fetch any public URL, which the temporary node of `dlc infer` has.
    pub(crate) fn all_public() -> Vec<UrlShare> {
        vec![UrlShare::Public("http".into()), UrlShare::Public("https".into())]
    }

    /// Parses the URL of a `--share`. Returns `None` unless `text` is `SCHEME://*`, or a URL
    /// without a user, a query, a fragment and a wildcard.
    pub(crate) fn parse(text: &str) -> Option<UrlShare> {
        if let Some((scheme, "*" | "*/")) = text.split_once("://") {
            return Some(UrlShare::Public(scheme.to_ascii_lowercase()));
        }
        let url = Url::parse(text).ok()?;
        let is_plain = url.username().is_empty()
            && url.password().is_none()
            && url.query().is_none()
            && url.fragment().is_none();
        if !is_plain || text.contains('*') {
            return None;
        }
        let mut names = names(&url)?;
        names.pop_if(|last| last.is_empty());
        Some(UrlShare::Prefix { origin: url.origin(), names })
    }

    pub(crate) fn contains(&self, url: &Url) -> bool {
        match self {
            UrlShare::Public(scheme) => url.scheme() == scheme,
            UrlShare::Prefix { origin, names: prefix } => {
                url.origin() == *origin && names(url).is_some_and(|path| path.starts_with(prefix))
            }
        }
    }
}

/// Returns the decoded segments of a path, or `None` if a server could interpret a name as `..`.
/// Parsing has already resolved `..` and `%2e%2e`, but not `..%2f`, `..;` or `%252e%252e`.
fn names(url: &Url) -> Option<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for segment in url.path_segments()? {
        let name: Vec<u8> = percent_decode_str(segment).collect();
        let twice_decoded: Vec<u8> = percent_encoding::percent_decode(&name).collect();
        let mut parts = twice_decoded.split(|byte| b"/\\;\0".contains(byte));
        if parts.any(|part| part.trim_ascii() == b"..") {
            return None;
        }
        names.push(name);
    }
    Some(names)
}
