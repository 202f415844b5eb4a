//! Finds what a glob names, and no file has.
//!
//! Unlike `*`, a range such as `{000..127}` promises each of its numbers, and `{train,valid}` each of
//! its [`alternatives`]. A missing one gets an error row, or keeps its earlier rows.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::listing::ListedFile;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::selection::literal_start;

use crate::error::RootError;
use crate::glob::{compile, each_number, each_series, has_range, is_literal};
use crate::progress::record_progress;
use crate::source::Source;
use crate::store::{Entry, EntryKind, Skip};
use crate::{alternatives, braces};

/// Any further gaps share one row.
const GAPS_MAX: usize = 1_000;
/// A summary shows one example of an error, so the message itself names this many gaps.
const NAMED_GAPS_MAX: usize = 5;

/// A missing file, or a glob without a match.
struct Gap {
    key: String,
    kind: IdentityKind,
}

/// Returns an input for each gap of `source`, which it lists once for each name with a range.
pub(crate) fn find(source: &Source) -> Result<Vec<ListedFile>, RootError> {
    let glob = source.selection.glob.as_deref().unwrap_or_default();
    if braces::groups(glob).is_empty() {
        return Ok(Vec::new());
    }
    let all_series = each_series(glob).map_err(|cause| RootError::Glob(glob.into(), cause))?;
    let mut gaps = Vec::new();
    for series in &all_series {
        let source = alternatives::narrow(source, series);
        match alternatives::find_unmatched(&source, series, GAPS_MAX + 1)? {
            Some(unmatched) => {
                gaps.extend(find_in_ranges(&source, series)?);
                gaps.extend(unmatched.iter().map(|glob| Gap::new("", glob)));
            }
            // A job without any input fails by itself.
            None if all_series.len() == 1 => {}
            None => gaps.push(Gap::new("", series)),
        }
        if gaps.len() > GAPS_MAX {
            gaps.truncate(GAPS_MAX);
            gaps.push(Gap::new("", glob));
            break;
        }
    }
    let reason = describe(&gaps);
    let input = |Gap { key, kind }| {
        let identity = source.selection.run.map(|_| Identity::new(kind, key.as_bytes()));
        ListedFile { identity, ..ListedFile::new(key, Err(reason.clone())) }
    };
    Ok(gaps.into_iter().map(input).collect())
}

/// Returns the missing numbers of `glob`, which is that of `source`. Stops soon after [`GAPS_MAX`].
fn find_in_ranges(source: &Source, glob: &str) -> Result<Vec<Gap>, RootError> {
    let names = Vec::from_iter(glob.split('/').filter(|name| !matches!(*name, "" | ".")));
    let mut gaps = Vec::new();
    for (depth, name) in names.iter().enumerate().filter(|(_, name)| has_range(name)) {
        for (directory, children) in children_at(source, &names, depth)? {
            let room = GAPS_MAX + 1 - gaps.len();
            let missing = each_number(name).filter(|wanted| !has_match(&children, wanted));
            gaps.extend(missing.take(room).map(|name| Gap::new(&directory, &name)));
        }
    }
    Ok(gaps)
}

/// Returns the listed names that stand for `names[depth]`, by their directory with its final slash.
fn children_at(
    source: &Source,
    names: &[&str],
    depth: usize,
) -> Result<BTreeMap<String, BTreeSet<String>>, RootError> {
    let mut children: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let any_number = crate::Glob::new(names[depth]);
    // Such a name is only a part of alternatives that contain a slash.
    let Ok(any_number) = any_number else { return Ok(children) };
    let may_be_deeper = names[..depth].contains(&"**");
    for entry in source.entries(None)? {
        record_progress();
        let Entry { path, kind } = entry?;
        // An empty directory, or a file that is no input, does not fill its place.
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

impl Gap {
    fn new(directory: &str, glob: &str) -> Gap {
        let (kind, name) = match is_literal(glob) {
            true => (IdentityKind::Unread, literal_start(glob)),
            false => (IdentityKind::Missing, glob.into()),
        };
        Gap { key: format!("{directory}{name}"), kind }
    }
}

fn describe(gaps: &[Gap]) -> String {
    let names = Vec::from_iter(gaps.iter().take(NAMED_GAPS_MAX).map(|gap| gap.key.as_str()));
    let others = if gaps.len() > names.len() { " and others" } else { "" };
    format!(
        "it is missing: restore it, or use * in its place. The dataset lacks {}{others}",
        names.join(", ")
    )
}
