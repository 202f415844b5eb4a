//! The addresses of roots, shares and destinations.
//!
//! Addresses are compared as text. So each has one *normalized* form: an absolute path or
//! `s3://BUCKET/PREFIX`, without `.`, `..` or a trailing slash.

pub use crate::source::redaction::redact;

/// The start of an address that is in an S3 bucket.
pub const S3_SCHEME: &str = "s3://";

/// Returns whether `path` is the directory `share` or lies below it. Both must be normalized.
pub fn is_below(path: &str, share: &str) -> bool {
    let rest = path.strip_prefix(share.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether `root` is in an S3 bucket.
pub fn is_in_bucket(root: &str) -> bool {
    root.starts_with(S3_SCHEME)
}

/// Returns whether `address` is an HTTP or HTTPS URL.
pub fn is_url(address: &str) -> bool {
    let scheme = address.split_once("://").unwrap_or_default().0;
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

/// Like [`redact`], for the name of an image that was read. Unless that is a URL, it is a real
/// path.
pub fn redact_url(name: &str) -> String {
    if is_url(name.trim()) { redact(name) } else { name.into() }
}

/// Returns the user, the host and the port of `url`, as they are written.
pub fn authority(url: &str) -> &str {
    let rest = url.split_once("://").unwrap_or_default().1;
    rest.split(['/', '?', '#']).next().unwrap_or_default()
}

/// Normalizes `path`. Returns `None` if it is relative, contains `..`, or names no valid bucket.
pub fn normalize_root(path: &str) -> Option<String> {
    if let Some(address) = path.strip_prefix(S3_SCHEME) {
        // Repeated slashes are part of a key.
        let mut components = address.split('/');
        let bucket = components.next()?;
        if !is_bucket_name(bucket) || components.any(|component| matches!(component, "." | "..")) {
            return None;
        }
        return Some(path.trim_end_matches('/').into());
    }
    let mut components = Vec::new();
    for component in path.strip_prefix('/')?.split('/') {
        match component {
            "" | "." => {}
            ".." => return None,
            _ => components.push(component),
        }
    }
    Some(format!("/{}", components.join("/")))
}

fn is_bucket_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_match_whole_components() {
        assert!(is_below("/data", "/data") && is_below("/data/a", "/data") && is_below("/a", "/"));
        assert!(!is_below("/data2", "/data") && !is_below("/", "/data"));
    }

    #[test]
    fn prefixes_match_at_slashes_and_stay_in_their_bucket() {
        assert!(is_below("s3://b/photos/a", "s3://b/photos") && is_below("s3://b/a", "s3://b"));
        for (path, share) in
            [("s3://b/photos2", "s3://b/photos"), ("s3://b2", "s3://b"), ("s3://b", "/")]
        {
            assert!(!is_below(path, share), "{path}");
        }
        assert_eq!(normalize_root("s3://b/a//c/").as_deref(), Some("s3://b/a//c"));
        for path in
            ["s3://", "s3:///a", "s3://../a", "s3://b/a/../c", "s3://host:9000/b", "s3://k@b"]
        {
            assert_eq!(normalize_root(path), None, "{path}");
        }
    }

    #[test]
    fn roots_are_absolute_and_never_go_up() {
        assert_eq!(normalize_root("//data/./a/").as_deref(), Some("/data/a"));
        assert_eq!(normalize_root("data"), None);
        assert_eq!(normalize_root("/data/../etc"), None);
    }
}
