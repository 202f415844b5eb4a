//! Resolves the entries of a list to absolute paths, S3 addresses or URLs. Resolving an entry
//! grants no access to it: [`Shares`](dlc_storage::Shares) decides what may be read.

use std::borrow::Cow;
use std::path::Path;

use dlc_types::source::address::{S3_SCHEME, is_in_bucket, is_url, redact};
use dlc_types::source::scheme::check_scheme;
use percent_encoding::percent_decode_str;
use rustix::io::Errno;
use unicode_normalization::UnicodeNormalization;

use dlc_storage::FileError;

/// The most symbolic links that one path may pass, as in Linux.
const LINKS_MAX: u32 = 40;

/// Returns the absolute path, S3 address or URL that `entry` names. The entry comes from a file
/// that lists images, whose absolute path or address is `list`. Paths lose their `.` and `..`. May
/// block.
pub(crate) fn resolve(list: &str, entry: &str) -> Result<String, FileError> {
    if is_url(entry.trim()) {
        return Ok(entry.trim().into());
    }
    if is_in_bucket(entry) {
        let has_dots = entry.split('/').any(|name| matches!(name, "." | ".."));
        return if has_dots { Err(FileError::DotsInKey) } else { Ok(entry.into()) };
    }
    // Resolved as a path, `//user:password@host` would lose a slash. The credentials would then
    // look like a directory's name, and would not be redacted.
    let server = entry.strip_prefix("//").and_then(|rest| rest.split('/').next());
    if server.is_some_and(|server| server.contains('@')) {
        return Err(FileError::NoScheme);
    }
    let path = &*local_path(entry);
    check_scheme(path)?;
    // The entry may be a URL without a scheme, such as `host/a.jpg?key=a/../secret`. Resolving the
    // `..` could remove the `?` or `:` by which `redact` later recognizes the secret.
    if let Some((before, _)) = path.rsplit_once("/../")
        && before.contains(['?', '#', ';', '&', ':', '%'])
        && redact(path) != path
    {
        return Err(FileError::NoScheme);
    }
    let resolve = |path: &str| resolve_path(list, path, &mut { LINKS_MAX });
    let exists = |path: &String| path.starts_with('/') && Path::new(path).exists();
    let literal = resolve(path)?;
    // A list from Windows has backslashes.
    if path.contains('\\') && !exists(&literal) {
        return Ok(resolve(&path.replace('\\', "/")).ok().filter(exists).unwrap_or(literal));
    }
    Ok(literal)
}

/// Returns whether `entry` of `list` names a file that this machine has. May block.
pub(crate) fn names_local_file(list: &str, entry: &str) -> bool {
    resolve(list, entry).is_ok_and(|path| path.starts_with('/') && Path::new(&path).exists())
}

/// Returns `name` in the Unicode form that it has in the local `directory`. macOS stores an accent
/// apart from its letter, whereas people type the two as one character.
fn stored_form<'a>(directory: &str, name: &'a str) -> Cow<'a, str> {
    let exists = |name: &str| std::fs::symlink_metadata(format!("{directory}/{name}")).is_ok();
    if name.is_ascii() || exists(name) {
        return name.into();
    }
    let forms = [String::from_iter(name.nfc()), String::from_iter(name.nfd())];
    forms.into_iter().find(|form| exists(form)).map_or(name.into(), Cow::Owned)
}

/// Returns the path in a `file:` URI, or `entry` itself if it is not such a URI.
///
/// Hadoop writes only one slash after `file:`. Python percent-encodes the path and Daft does not,
/// so the path is decoded only if no file exists under the literal name.
fn local_path(entry: &str) -> Cow<'_, str> {
    let Some(path) = entry.strip_prefix("file:").filter(|rest| rest.starts_with('/')) else {
        return entry.into();
    };
    let path = match path.strip_prefix("//localhost") {
        Some(on_this_machine) if on_this_machine.starts_with('/') => on_this_machine,
        _ => path.strip_prefix("//").unwrap_or(path),
    };
    match percent_decode_str(path).decode_utf8() {
        Ok(decoded) if decoded != path && !Path::new(path).exists() => decoded,
        _ => path.into(),
    }
}

/// Resolves `path` relative to the directory of `file`. `links_left` is the number of symbolic
/// links that may still be followed.
fn resolve_path(file: &str, path: &str, links_left: &mut u32) -> Result<String, FileError> {
    let directory = file.rsplit_once('/').unwrap_or_default().0;
    // `top` is `s3://BUCKET`, or empty for a local path. `..` can shorten only the part `below`.
    let (top, below) = match directory.strip_prefix(S3_SCHEME) {
        _ if path.starts_with('/') => ("", ""),
        Some(rest) => directory.split_at(S3_SCHEME.len() + rest.find('/').unwrap_or(rest.len())),
        None => ("", directory),
    };
    let mut resolved = below.to_string();
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        if name != ".." {
            let name = if top.is_empty() { stored_form(&resolved, name) } else { name.into() };
            resolved.extend(["/", &name]);
            continue;
        }
        // The parent of a link is the parent of its target, as for every program that opens the
        // path. A broken link is followed too, so that an entry keeps its address while a mount is
        // missing.
        while top.is_empty()
            && let Ok(target) = std::fs::read_link(&resolved)
        {
            *links_left = links_left.checked_sub(1).ok_or(FileError::Unreadable(Errno::LOOP))?;
            resolved = resolve_path(&resolved, &target.to_string_lossy(), links_left)?;
        }
        resolved.truncate(resolved.rfind('/').unwrap_or(0));
    }
    Ok(format!("{top}/{}", resolved.strip_prefix('/').unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_of_a_link_is_that_of_its_target() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap().display().to_string();
        std::fs::create_dir_all(format!("{root}/real/lists")).unwrap();
        std::os::unix::fs::symlink("real/lists", format!("{root}/link")).unwrap();
        for (list, entry) in [("link/a.txt", "../b.png"), ("a.txt", "link/../b.png")] {
            assert_eq!(resolve(&format!("{root}/{list}"), entry), Ok(format!("{root}/real/b.png")));
        }
    }

    #[test]
    fn relative_paths_start_at_the_list_and_stay_in_its_bucket() {
        for (list, entry, expected) in [
            ("/data/list.txt", "a/./b.jpg", "/data/a/b.jpg"),
            ("/data/list.txt", "../../../etc/passwd", "/etc/passwd"),
            ("/list.txt", "file:///a/../b.jpg", "/b.jpg"),
            ("/list.txt", "file://localhost/a.jpg", "/a.jpg"),
            ("/list.txt", " HTTPS://host/a.jpg ", "HTTPS://host/a.jpg"),
            ("s3://b/x/list.csv", "a.jpg", "s3://b/x/a.jpg"),
            ("s3://b/list.csv", "../other/a.jpg", "s3://b/other/a.jpg"),
            ("s3://b/list.csv", "/data/a.jpg", "/data/a.jpg"),
        ] {
            assert_eq!(resolve(list, entry).as_deref(), Ok(expected));
        }
        assert_eq!(resolve("/a.txt", "s3://b/a/../c.jpg"), Err(FileError::DotsInKey));
        assert_eq!(resolve("/a.txt", "host/a.jpg?key=a/../secret"), Err(FileError::NoScheme));
        assert!(matches!(resolve("/a.txt", "gs://b/c.jpg"), Err(FileError::Scheme(_))));
    }
}
