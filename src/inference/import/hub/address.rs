//! Parses the web address of a model on Hugging Face, as a user copies it from a browser.

use super::Repository;
use crate::file_names::is_onnx_path;

const HOSTS: [&str; 4] = ["huggingface.co", "www.huggingface.co", "hf.co", "www.hf.co"];
/// How an address has a slash within a revision, such as `refs/pr/1`.
pub(super) const ESCAPED_SLASH: &str = "%2F";

/// Why a web address on Hugging Face does not stand for a model. Each message follows the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The address is the page of this kind of repository, such as a dataset.
    #[error(
        "is the address of a {0}, and not of a model: use a model's address, such as \
         https://huggingface.co/OWNER/NAME"
    )]
    OtherKind(&'static str),
    /// The address is some other page, or a file that is not an ONNX file.
    #[error(
        "is not the address of a model or of an ONNX file: use the address of the model's main \
         page, such as https://huggingface.co/OWNER/NAME"
    )]
    OtherPage,
}

/// Returns the repository at the web address `text`, or `None` if `text` is not an address on
/// Hugging Face. The files still come from `HF_ENDPOINT`, as for the repository's name.
pub(crate) fn parse(text: &str) -> Option<Result<Repository<'_>, AddressError>> {
    let rest = text.strip_prefix("https://").or(text.strip_prefix("http://")).unwrap_or(text);
    let (host, path) = rest.split_once('/')?;
    if !HOSTS.iter().any(|known| known.eq_ignore_ascii_case(host)) {
        return None;
    }
    let path = path.split(['?', '#']).next().unwrap_or_default().trim_end_matches('/');
    Some(match split_name(path).0 {
        "datasets" => Err(AddressError::OtherKind("dataset")),
        "spaces" => Err(AddressError::OtherKind("Space")),
        "collections" => Err(AddressError::OtherKind("collection")),
        "blog" | "docs" | "papers" | "tasks" => Err(AddressError::OtherPage),
        _ => parse_path(path).ok_or(AddressError::OtherPage),
    })
}

/// Parses `OWNER/NAME`, which may be followed by `/tree/REVISION`, `/blob/REVISION/PATH.onnx` or
/// `/resolve/REVISION/PATH.onnx`.
fn parse_path(path: &str) -> Option<Repository<'_>> {
    let Some((id_end, _)) = path.match_indices('/').nth(1) else {
        return Repository::parse(path);
    };
    let repository = Repository::parse(&path[..id_end])?;
    let (view, rest) = split_name(&path[id_end + 1..]);
    let (revision, file) = split_revision(rest);
    if !super::is_plain_path(&revision.replace(ESCAPED_SLASH, "/")) {
        return None;
    }
    match view {
        // A subdirectory may hold another model than the repository's root.
        "tree" if file.is_empty() => Some(repository.at(revision)),
        "blob" | "resolve" if is_onnx_path(file) && super::is_plain_path(file) => {
            Some(Repository { revision, file: Some(file), ..repository })
        }
        _ => None,
    }
}

/// Splits `path` after its first component.
fn split_name(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

/// Splits `path` after the revision, which has three components if it is like `refs/pr/1`.
fn split_revision(path: &str) -> (&str, &str) {
    if !path.starts_with("refs/") {
        return split_name(path);
    }
    match path.match_indices('/').nth(2) {
        Some((end, _)) => (&path[..end], &path[end + 1..]),
        None => (path, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stands_for_the_same_repository_as_its_name() {
        for (address, name) in [
            ("https://huggingface.co/a/b", "a/b"),
            ("http://www.HuggingFace.co/a/b/", "a/b"),
            ("hf.co/a/b?library=timm#usage", "a/b"),
            ("huggingface.co/a/b/#a/b?c", "a/b"),
            ("https://hf.co/a/b.onnx", "a/b.onnx"),
            ("https://hf.co/a/b/tree/main/", "a/b"),
            ("https://hf.co/a/b/tree/v1.0", "a/b@v1.0"),
            ("https://hf.co/a/b/tree/refs%2Fpr%2F1", "a/b@refs/pr/1"),
            ("https://hf.co/a/b/blob/refs/pr/1/c.onnx", "a/b@refs/pr/1:c.onnx"),
            ("https://hf.co/a/b/resolve/main/onnx/c.onnx?download=true", "a/b:onnx/c.onnx"),
        ] {
            let repository = crate::hub_repository(address).expect(address);
            assert_eq!(repository.to_string(), name);
            assert_eq!(repository.url("c").ok(), Repository::parse(name).unwrap().url("c").ok());
        }
    }

    #[test]
    fn other_pages_are_refused() {
        let refusal = |path: &str| parse(&format!("https://hf.co/{path}")).unwrap().err();
        assert_eq!(refusal("datasets/a/b"), Some(AddressError::OtherKind("dataset")));
        assert_eq!(refusal("spaces/a/b"), Some(AddressError::OtherKind("Space")));
        for path in [
            "",
            "a",
            "docs/timm",
            "a/b/tree",
            "a/b/tree/main/onnx",
            "a/b/tree/..%2F..",
            "a/b/blob/main/config.json",
            "a/b/blob/main/../c.onnx",
            "a/b/discussions/1",
        ] {
            assert_eq!(refusal(path), Some(AddressError::OtherPage), "{path}");
        }
        for text in ["a/b", "https://hf.co.example.com/a/b", "https://hf.co@example.com/a/b"] {
            assert!(parse(text).is_none(), "{text}");
        }
    }
}
