//! Removes the secrets from an entry of a list of image addresses, before a log, a summary or a
//! report shows it.
//!
//! Scraped lists have addresses without a scheme, with a missing slash, or with a password that is
//! not escaped. Such an entry is treated as a path, and may have the list's directory as a prefix.
//! So nothing here parses a URL. Whatever could be a password or a parameter is removed, unless it
//! is evidently a part of a file's name.

use std::path::Path;

use crate::source::format::has_image_extension;

/// One of these characters begins the parameters of a URL.
const PARAMETER_MARKS: [char; 3] = ['?', '#', ';'];
/// What follows the scheme in a URL that was percent-encoded as a whole, in lower case.
const ENCODED_SEPARATOR: &str = "%3a%2f%2f";

/// Returns `entry` without a user, a password and parameters, whether or not it is a valid URL.
/// Any parameter may be a token, whatever its name. Ordinary paths stay as they are.
pub fn redact(entry: &str) -> String {
    let (scheme, rest) = split_scheme(entry);
    let kind = if scheme.contains(':') { Kind::Url } else { Kind::Path };
    let path = &rest[..find_parameters(rest, kind).unwrap_or(rest.len())];
    let authority = path.split('/').next().unwrap_or_default();
    let user_end = authority.rfind('@').filter(|_| !scheme.is_empty());

    let Some(Password { colon, end }) = find_password(rest, path) else {
        let server = &rest[user_end.map_or(0, |end| end + 1)..];
        return format!("{scheme}{}", without_parameters(server, kind));
    };
    let server = without_parameters(&rest[end + 1..], kind);
    // Well-formed `user:password@` is dropped silently. Otherwise `...` marks the removed text.
    if user_end == Some(end) {
        return format!("{scheme}{server}");
    }
    // Keep the scheme, or else the directories that precede the user name.
    let before = match scheme {
        "" => &rest[..rest[..colon].rfind('/').map_or(0, |slash| slash + 1)],
        _ => scheme,
    };
    if end > path.len() {
        // The `@` may be part of a parameter, as in `host:80/a?user=a@b&SECRET`. The text after the
        // `@` would then be parameters instead of a host, so it is removed too.
        return format!("{before}...");
    }
    format!("{before}...@{server}")
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Url,
    /// A path, or a URL that has lost its scheme.
    Path,
}

/// The offsets of the `:` and the `@` around what could be a password.
struct Password {
    colon: usize,
    end: usize,
}

/// Splits `entry` after `SCHEME://`, or after a leading `//`. The first part may be empty.
fn split_scheme(entry: &str) -> (&str, &str) {
    if entry.starts_with("//") {
        return entry.split_at("//".len());
    }
    match entry.split_once("://") {
        // After a colon, the `://` may be within a password.
        Some((scheme, _)) if scheme.contains(':') => ("", entry),
        // After one of these characters, the URL is only a parameter of the entry.
        Some((scheme, _)) if !scheme.contains(PARAMETER_MARKS) && !scheme.contains(['@', '&']) => {
            entry.split_at(scheme.len() + "://".len())
        }
        _ => ("", entry),
    }
}

/// Finds the longest text that could be a password, which may contain any character. `path` is the
/// part of `text` before its parameters.
fn find_password(text: &str, path: &str) -> Option<Password> {
    // The colons of an IPv6 address begin no password.
    let start = if path.starts_with('[') { path.find(']').unwrap_or(0) } else { 0 };
    let colon = start + path[start..].find(':')?;
    let mut signs = text.rmatch_indices('@').map(|(offset, _)| offset);
    let last = signs.next()?;
    let end = if is_end_of_image_name(&text[last + 1..]) { signs.next()? } else { last };
    (colon < end).then_some(Password { colon, end })
}

/// Returns whether the `text` after an `@` ends an image's name, as in `icon@2x.png`, rather than
/// naming a host. Parameters may follow the name.
fn is_end_of_image_name(text: &str) -> bool {
    let before_parameters = text.split(PARAMETER_MARKS).next().unwrap_or_default();
    let is_name =
        |name: &str| !name.contains(['/', '\\', '=']) && has_image_extension(Path::new(name));
    is_name(before_parameters) || is_name(text)
}

fn without_parameters(text: &str, kind: Kind) -> String {
    match find_parameters(text, kind) {
        Some(mark) => format!("{}...", &text[..=mark]),
        None => text.into(),
    }
}

/// Returns the offset in `text` of the first delimiter, such as `?`, that URL parameters may
/// follow. Such parameters can contain secrets.
fn find_parameters(text: &str, kind: Kind) -> Option<usize> {
    let mark = text.find(PARAMETER_MARKS);
    let mark = mark.filter(|mark| kind == Kind::Url || !is_end_of_path(&text[*mark..]));
    // A URL that was joined carelessly has no `?` before its first parameter.
    let ampersand = text.find('&').filter(|offset| text[*offset..].contains('='));
    let encoded_url = text.to_ascii_lowercase().find(ENCODED_SEPARATOR);
    [mark, ampersand, encoded_url].into_iter().flatten().min()
}

/// Returns whether `text`, which begins with `?`, `#` or `;`, ends a name such as `why?.jpg` or
/// `shard.parquet#12`, rather than being the parameters of a URL.
fn is_end_of_path(text: &str) -> bool {
    let is_row = |row: &str| row.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
    let is_image = !text.contains('=') && has_image_extension(Path::new(text));
    is_image || text.strip_prefix('#').is_some_and(is_row)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_loses_its_user_its_password_and_its_parameters() {
        for (entry, shown) in [
            ("https://me:p@ss@host:8/a@2x.jpg", "https://host:8/a@2x.jpg"),
            ("https://token@host/a.jpg?b.jpg", "https://host/a.jpg?..."),
            ("ftp://me:pa/ss@host/a b.jpg?token=1", "ftp://...@host/a b.jpg?..."),
            ("http://[::1]/@me/a@2x.jpg;jsessionid=1", "http://[::1]/@me/a@2x.jpg;..."),
            ("//host/a.jpg?sig=1", "//host/a.jpg?..."),
        ] {
            assert_eq!(redact(entry), shown);
        }
    }

    #[test]
    fn a_malformed_url_keeps_no_secret_even_behind_the_directory_of_its_list() {
        for entry in [
            "host/a.jpg?sig=SECRET",
            "host/a.jpg?SECRET",
            "host/a?sig=SECRET&name=a.jpg",
            "host/a.jpg#SECRET",
            "host/a.jpg&sig=SECRET",
            "host/a?sig=SECRET&next=http://other/",
            "me:SECRET@host",
            "me:SECRET://SECRET@host/a.jpg",
            "zip::https://SECRET@host/a.jpg?sig=SECRET",
            "me:SECRET@host/a@2x.jpg",
            "http:/me:SECRET@host/a.jpg",
            "http:/SECRET@host/a.jpg",
            "http//me:SECRET@host/a.jpg",
            r"http:\\me:SECRET@host\a",
            r"https:\\me:SECRET@host\a.png",
            "http:///me:SECRET@host/a.jpg",
            "http://SECRET:12/SECRET@host/x",
            "http://me:p@SECRET/SECRET@host/x",
            "http://me:SECRET?SECRET@host/x",
            "http://host:80/a.jpg?user=a@b&SECRET",
            "https://proxy/https://me:SECRET@host/a.jpg",
            "https%3A%2F%2Fhost%2Fa.jpg%3Fsig%3DSECRET",
        ] {
            for text in [entry.into(), format!("//{entry}"), format!("/lists/{entry}")] {
                assert!(!redact(&text).contains("SECRET"), "{text}: {}", redact(&text));
            }
        }
    }

    #[test]
    fn ordinary_paths_stay_readable() {
        for path in [
            "/data/me:1@a?.jpg",
            "/home/me@example.org/R&D/why?.png",
            "album #2/a;b.jpg",
            "day=1/12:30/icon@2x.png",
            "part-0.parquet#12.3",
        ] {
            assert_eq!(redact(path), path);
        }
    }
}
