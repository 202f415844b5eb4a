//! What the entries of a list mean. Resolving one grants nothing: [`Shares`](crate::Shares) decides.

use dlc_protocol::address::{S3_SCHEME, is_in_bucket, is_url};
use dlc_protocol::scheme::check_scheme;

use crate::error::FileError;

/// Returns the absolute path, S3 address or URL that `entry` names in the list with the absolute
/// path or address `list`. Paths lose their `.` and `..`.
pub(crate) fn resolve(list: &str, entry: &str) -> Result<String, FileError> {
    if is_url(entry.trim()) {
        return Ok(entry.trim().into());
    }
    if is_in_bucket(entry) {
        let has_dots = entry.split('/').any(|name| matches!(name, "." | ".."));
        return if has_dots { Err(FileError::DotsInKey) } else { Ok(entry.into()) };
    }
    let path = entry.strip_prefix("file://").unwrap_or(entry);
    check_scheme(path)?;
    let directory = list.rsplit_once('/').unwrap_or_default().0;
    let (top, below) = match directory.strip_prefix(S3_SCHEME) {
        _ if path.starts_with('/') => ("", ""),
        Some(rest) => directory.split_at(S3_SCHEME.len() + rest.find('/').unwrap_or(rest.len())),
        None => ("", directory),
    };
    let mut names: Vec<&str> = below.split('/').skip(1).collect();
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        match name {
            ".." => drop(names.pop()),
            _ => names.push(name),
        }
    }
    Ok(format!("{top}/{}", names.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_start_at_the_list_and_stay_in_its_bucket() {
        for (list, entry, expected) in [
            ("/data/list.txt", "a/./b.jpg", "/data/a/b.jpg"),
            ("/data/list.txt", "../../../etc/passwd", "/etc/passwd"),
            ("/list.txt", "file:///a/../b.jpg", "/b.jpg"),
            ("/list.txt", " HTTPS://host/a.jpg ", "HTTPS://host/a.jpg"),
            ("s3://b/x/list.csv", "a.jpg", "s3://b/x/a.jpg"),
            ("s3://b/list.csv", "../other/a.jpg", "s3://b/other/a.jpg"),
            ("s3://b/list.csv", "/data/a.jpg", "/data/a.jpg"),
        ] {
            assert_eq!(resolve(list, entry).as_deref(), Ok(expected));
        }
        assert_eq!(resolve("/a.txt", "s3://b/a/../c.jpg"), Err(FileError::DotsInKey));
        assert!(matches!(resolve("/a.txt", "gs://b/c.jpg"), Err(FileError::Scheme(_))));
    }
}
