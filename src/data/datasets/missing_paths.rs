//! Finds the paths that a glob names explicitly, but that do not exist.
//!
//! Unlike `*`, a range such as `{000..127}` promises each of its numbers, and `{train,valid}` each
//! of its [`alternatives`]. A missing path gets an error row, or keeps the rows that an earlier run
//! has written for it. Those rows are found by the path's identity, which only a job with
//! `--out DIR/` needs.

use std::collections::{BTreeMap, BTreeSet};

use dlc_types::parts::{Identity, IdentityKind};
use dlc_types::source::listing::ListedFile;
use dlc_types::source::selection::literal_start;

use crate::alternatives;
use crate::source::Source;
use dlc_storage::glob::{compile, each_number, each_series, has_range, is_literal};
use dlc_storage::{Entry, EntryKind, RootError, Skip, braces, record_progress};

/// At most this many missing paths get their own error row. All further paths share one row.
const PATHS_MAX: usize = 1_000;
/// The number of missing paths that the error message names, because a job's summary shows only one
/// example of each error.
const NAMED_PATHS_MAX: usize = 5;

/// A missing file, or a glob without a match.
struct MissingPath {
    /// The path or the glob, relative to the root of the dataset.
    key: String,
    /// Which rows of earlier runs are kept: those at or below a literal path (`Unread`), or those
    /// that a glob may match (`Missing`).
    kind: IdentityKind,
}

/// Returns a failed input for each path that the glob of `source` names in braces, as in
/// `{0..9}.tar`, but that does not exist. Lists the source once for each path component with a
/// number range.
pub(crate) fn find(source: &Source) -> Result<Vec<ListedFile>, RootError> {
    let glob = source.selection.glob.as_deref().unwrap_or_default();
    if braces::groups(glob).is_empty() {
        return Ok(Vec::new());
    }
    // A series is one choice of the alternatives before a range, such as `val-{0..9}.tar` in
    // `{train,val}-{0..9}.tar`.
    let all_series = each_series(glob).map_err(|cause| RootError::Glob(glob.into(), cause))?;
    let mut paths = Vec::new();
    for series in &all_series {
        let source = alternatives::narrow(source, series);
        match alternatives::find_unmatched(&source, series, PATHS_MAX + 1)? {
            Some(unmatched) => {
                paths.extend(find_in_ranges(&source, series)?);
                paths.extend(unmatched.iter().map(|glob| MissingPath::new("", glob)));
            }
            // `None` means that the series matches nothing. If it is the only series, the job fails
            // for lack of inputs, and needs no error row.
            None if all_series.len() == 1 => {}
            None => paths.push(MissingPath::new("", series)),
        }
        if paths.len() > PATHS_MAX {
            paths.truncate(PATHS_MAX);
            paths.push(MissingPath::new("", glob));
            break;
        }
    }
    let reason = describe(&paths);
    let mut inputs = Vec::new();
    for MissingPath { key, kind } in paths {
        let identity = source.selection.run.map(|_| Identity::new(kind, key.as_bytes()));
        inputs.push(ListedFile { identity, ..ListedFile::new(key, Err(reason.clone())) });
    }
    Ok(inputs)
}

/// Returns the paths that are missing from the number ranges of `glob`, which must be the glob of
/// `source`. Stops soon after [`PATHS_MAX`].
fn find_in_ranges(source: &Source, glob: &str) -> Result<Vec<MissingPath>, RootError> {
    let names = Vec::from_iter(glob.split('/').filter(|name| !matches!(*name, "" | ".")));
    let mut paths = Vec::new();
    for (depth, name) in names.iter().enumerate().filter(|(_, name)| has_range(name)) {
        for (directory, children) in children_at(source, &names, depth)? {
            let room = PATHS_MAX + 1 - paths.len();
            let missing = each_number(name).filter(|wanted| !has_match(&children, wanted));
            paths.extend(missing.take(room).map(|name| MissingPath::new(&directory, &name)));
        }
    }
    Ok(paths)
}

/// Returns the listed names that match the glob component `names[depth]`, grouped by their parent
/// directory, which has a trailing slash.
fn children_at(
    source: &Source,
    names: &[&str],
    depth: usize,
) -> Result<BTreeMap<String, BTreeSet<String>>, RootError> {
    let mut children: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let any_number = dlc_storage::Glob::new(names[depth]);
    // A component fails to compile if it is a fragment of a group with a slash, such as `{a/b,c}`.
    let Ok(any_number) = any_number else { return Ok(children) };
    let may_be_deeper = names[..depth].contains(&"**");
    for entry in source.preview()? {
        record_progress();
        let Entry { path, kind } = entry?;
        // An empty directory, or a file that is not an input, does not count as present.
        if matches!(kind, EntryKind::Skipped(skip) if skip != Skip::MatchedDirectory) {
            continue;
        }
        let path = path.to_string();
        let mut directory = String::new();
        for (at, name) in path.split('/').enumerate() {
            if (at == depth || may_be_deeper) && any_number.matches(name.as_ref()) {
                children.entry(directory.clone()).or_default().insert(name.into());
            }
            directory += &format!("{name}/");
        }
    }
    Ok(children)
}

fn has_match(names: &BTreeSet<String>, glob: &str) -> bool {
    record_progress();
    let start = literal_start(glob);
    if is_literal(glob) {
        return names.contains(&start);
    }
    let mut candidates = names.range(start.clone()..).take_while(|name| name.starts_with(&start));
    compile(glob).is_ok_and(|glob| candidates.any(|name| glob.is_match(name)))
}

impl MissingPath {
    fn new(directory: &str, glob: &str) -> MissingPath {
        let (kind, name) = if is_literal(glob) {
            (IdentityKind::Unread, literal_start(glob))
        } else {
            (IdentityKind::Missing, glob.into())
        };
        MissingPath { key: format!("{directory}{name}"), kind }
    }
}

fn describe(paths: &[MissingPath]) -> String {
    let names = Vec::from_iter(paths.iter().take(NAMED_PATHS_MAX).map(|path| path.key.as_str()));
    let others = if paths.len() > names.len() { " and others" } else { "" };
    format!(
        "it is missing: restore it, or use * in its place. The dataset lacks {}{others}",
        names.join(", ")
    )
}
