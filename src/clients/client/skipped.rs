//! Tells the user which paths were skipped while a directory was listed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use dlc_os::terminal::{counted, notice};
use dlc_storage::Skip;

/// Maximum number of paths that are named for one reason. The rest are counted.
const NAMED_MAX: usize = 20;

/// The skipped paths of one command.
#[derive(Default)]
pub(crate) struct SkippedPaths {
    hidden: usize,
    by_reason: BTreeMap<String, Vec<PathBuf>>,
}

impl SkippedPaths {
    pub(crate) fn add(&mut self, path: PathBuf, skip: &Skip) {
        match skip {
            Skip::Hidden => self.hidden += 1,
            _ => self.by_reason.entry(skip.to_string()).or_default().push(path),
        }
    }

    /// Prints the skipped paths on stderr, grouped by reason. The shallowest paths come first,
    /// because they are the most likely to be mount points whose file system is missing.
    pub(crate) fn print(self) {
        for (reason, mut paths) in self.by_reason {
            paths.sort_by_cached_key(|path| path.components().count());
            for path in paths.iter().take(NAMED_MAX) {
                notice(&format!("skipped {}: {reason}", path.display()));
            }
            if let more @ 1.. = paths.len().saturating_sub(NAMED_MAX) {
                let more = counted(more as u64, "more path");
                notice(&format!("skipped {more} for the same reason"));
            }
        }
        if let hidden @ 1.. = self.hidden {
            notice(&format!(
                "hidden or generated paths are skipped unless you name them: {hidden} here"
            ));
        }
    }
}
