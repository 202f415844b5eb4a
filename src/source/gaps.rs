//! Finds the numbers of a range such as `{000..127}` that no file has.
//!
//! A range promises its files, unlike `*`. A missing one gets an error row, or keeps its earlier rows.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::listing::ListedFile;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::selection::{join_glob, literal_start};

use crate::error::RootError;
use crate::glob::{compile, each_number};
use crate::progress::record_progress;
use crate::source::Source;

/// Any further gaps share one row.
const GAPS_MAX: usize = 1_000;

/// Returns an input for each gap in the ranges of `source`, which it lists once for each name with one.
pub(crate) fn find(source: &Source) -> Result<Vec<ListedFile>, RootError> {
    let glob = source.selection.glob.as_deref().unwrap_or_default();
    let names = Vec::from_iter(glob.split('/').filter(|name| !matches!(*name, "" | ".")));
    let mut gaps = Vec::new();
    for (depth, name) in names.iter().enumerate() {
        if each_number(name).nth(1).is_none() {
            continue;
        }
        for (directory, children) in children_at(source, &names, depth)? {
            for missing in each_number(name).filter(|wanted| !has_match(&children, wanted)) {
                if gaps.len() == GAPS_MAX {
                    gaps.push(gap(source, "", glob));
                    return Ok(gaps);
                }
                gaps.push(gap(source, &directory, &missing));
            }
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
        let path = entry?.path.to_string();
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

fn is_literal(glob: &str) -> bool {
    join_glob(&literal_start(glob), None).trim_end_matches('/') == glob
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

fn gap(source: &Source, directory: &str, glob: &str) -> ListedFile {
    let (kind, name) = match is_literal(glob) {
        true => (IdentityKind::Doubt, literal_start(glob)),
        false => (IdentityKind::Gap, glob.into()),
    };
    let key = format!("{directory}{name}");
    let identity = source.selection.run.map(|_| Identity::new(kind, key.as_bytes()));
    let reason =
        "it is missing from the range of the dataset: restore it, or use * for the numbers";
    ListedFile { identity, ..ListedFile::new(key, Err(reason.into())) }
}
