//! Local files that match a dataset pattern: `digit0.png`, `digit1.png` and so on for `digit.png`.

use std::path::{Path, PathBuf};

use dlc_types::source::patterns::Pattern;

/// Returns the path of the file with this number.
pub(crate) fn numbered(pattern: &Path, number: usize) -> PathBuf {
    let pattern = Pattern::new(pattern.to_str().expect("a UTF-8 path")).expect("a pattern");
    format!("{}{number}{}", pattern.prefix(), pattern.suffix()).into()
}

/// Extends the first `distinct` files of `pattern` to `count` files, which repeat them as hard
/// links.
pub fn repeat_files(pattern: &Path, distinct: usize, count: usize) {
    let mut sources: Vec<PathBuf> = (0..distinct).map(|number| numbered(pattern, number)).collect();
    for number in distinct..count {
        let source = &mut sources[number % distinct];
        let path = numbered(pattern, number);
        // File systems limit the number of links to one file.
        if std::fs::hard_link(&source, &path).is_err() {
            std::fs::copy(&source, &path).expect("failed to copy the file");
            *source = path;
        }
    }
}
