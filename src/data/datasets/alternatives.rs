//! Finds the alternatives of a glob, such as `valid` in `{train,valid}/*.tar`, that match no input.
//!
//! Alternatives that differ only in a file's extension count as one, because `*.{jpg,png}` lists
//! the extensions that may occur.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use dlc_types::source::selection::{Format, Selection, literal_start};

use crate::source::Source;
use dlc_storage::braces::Choice;
use dlc_storage::glob::is_literal;
use dlc_storage::names::has_image_extension;
use dlc_storage::{Entry, EntryKind, Glob, GlobError, RootError, braces, record_progress};

/// [`scan`] compares the first inputs of a dataset with all `{a,b}` alternatives of its glob: this
/// many inputs, plus two per alternative. A glob that names many files thus needs only a single
/// listing.
const SCANNED_INPUTS_MIN: usize = 200;
/// The maximum total size in bytes of the globs that result from expanding braces such as `{a,b}`.
const GLOB_BYTES_MAX: usize = 64 << 20;

/// The dataset's glob with one pair of braces replaced by one of its alternatives, such as
/// `valid/*.tar` for `{train,valid}/*.tar`.
struct Alternative {
    glob: String,
    /// The glob, without its extension if the alternatives name files. Only one of the alternatives
    /// with the same key needs a match, as in `*.{jpg,png}`.
    key: String,
}

/// Returns the globs of the first `count_max` alternatives of `glob` that match no input of
/// `source`. Returns `None` if `source` has no input at all.
pub(crate) fn find_unmatched(
    source: &Source,
    glob: &str,
    count_max: usize,
) -> Result<Option<Vec<String>>, RootError> {
    let invalid = |cause| RootError::Glob(glob.into(), cause);
    let alternatives = each_alternative(glob).map_err(invalid)?;
    let Some(Scan { mut matched, is_complete }) = scan(source, &alternatives)? else {
        return Ok(None);
    };
    if !is_complete {
        // List each unmatched alternative separately. Continuing the scan would walk all of `train`
        // to find the first file of `valid`.
        for Alternative { glob, key } in &alternatives {
            if !matched.contains(&**key) && narrow(source, glob).has_inputs()? {
                matched.insert(key);
            }
        }
    }
    let mut unmatched = Vec::new();
    for Alternative { glob, key } in &alternatives {
        if unmatched.len() == count_max {
            break;
        }
        // The insertion succeeds only for an unmatched key, and only once, so alternatives that
        // differ only in their extension are reported once.
        if matched.insert(key) {
            unmatched.push(glob.clone());
        }
    }
    Ok(Some(unmatched))
}

/// Returns the part of `source` that `glob` selects, in the same format.
pub(crate) fn narrow(source: &Source, glob: &str) -> Source {
    let glob = Some(glob.into());
    let detected = Some(source.format());
    source.selecting(&Selection { glob, detected, ..(*source.selection).clone() })
}

/// Returns every alternative of every group in `glob`, including nested groups.
fn each_alternative(glob: &str) -> Result<Vec<Alternative>, GlobError> {
    let mut alternatives = Vec::new();
    let mut bytes = 0;
    let mut pending = vec![Choice { glob: glob.into(), span: 0..glob.len() }];
    while let Some(Choice { glob, span }) = pending.pop() {
        let mut groups = braces::groups(&glob);
        // Skip groups with one alternative: a numeric range such as `{0..9}`, or a plain `{a}`.
        groups.retain(|group| span.contains(&group.span.start) && group.alternatives.len() > 1);
        for group in groups {
            bytes += group.alternatives.len() * (glob.len() - group.span.len()) + group.span.len();
            if bytes > GLOB_BYTES_MAX {
                return Err(GlobError::TooManyAlternatives);
            }
            let choices = Vec::from_iter(group.choices(&glob));
            let has_extensions = choices.iter().any(|choice| has_known_extension(&choice.glob));
            for choice in choices {
                let key =
                    if has_extensions { without_extension(&choice.glob) } else { &choice.glob };
                alternatives.push(Alternative { glob: choice.glob.clone(), key: key.into() });
                // The alternative may have groups of its own.
                pending.push(choice);
            }
        }
    }
    Ok(alternatives)
}

/// Returns whether `glob` ends with the extension of an image or a shard. This distinguishes a
/// choice of extensions, such as `*.{jpg,svg}`, from `data.{train,valid}`.
fn has_known_extension(glob: &str) -> bool {
    has_image_extension(Path::new(glob))
        || Format::of(glob) != Format::Images
        || without_extension(glob) != without_last_extension(glob)
}

/// Removes the last extension, and also a shard's extension before it, as in `.tar.gz`.
/// `Format::of` returns `Images` for a name without a shard's extension.
fn without_extension(glob: &str) -> &str {
    let stem = without_last_extension(glob);
    if Format::of(stem) == Format::Images { stem } else { without_last_extension(stem) }
}

fn without_last_extension(glob: &str) -> &str {
    match glob.rsplit_once('.') {
        Some((stem, extension)) if !extension.contains('/') => stem,
        _ => glob,
    }
}

/// Which alternatives of a glob, such as `valid` in `{train,valid}`, match any of the first inputs
/// of a dataset.
struct Scan<'a> {
    /// The keys of the alternatives that match a scanned input.
    matched: BTreeSet<&'a str>,
    /// Whether `matched` is final, because all alternatives have matched or all inputs were
    /// scanned.
    is_complete: bool,
}

/// An alternative that no input has matched yet.
struct Candidate<'a> {
    key: &'a str,
    /// The compiled glob of the alternative, or `None` if the alternative is a plain path.
    glob: Option<Glob>,
}

impl Candidate<'_> {
    /// Returns whether the alternative matches `entry`. `rest` is the part of the entry's path
    /// after the alternative's literal prefix, with a slash appended.
    fn matches(&self, entry: &Entry, rest: &[u8]) -> bool {
        let path = entry.path.as_path();
        match &self.glob {
            None => rest.starts_with(b"/"),
            // An unreadable directory that may hide matches counts as a match, because its error
            // row already reports the problem.
            Some(glob) if matches!(entry.kind, EntryKind::Failed(_)) => {
                glob.matches(path) || glob.may_match_below(path) && rest.is_empty()
            }
            Some(glob) => glob.matches(path),
        }
    }
}

/// Finds which of a glob's `alternatives`, such as `a` and `b` in `{a,b}/*`, match any of the first
/// inputs of `source`. Returns `None` if `source` has no input.
fn scan<'a>(
    source: &Source,
    alternatives: &'a [Alternative],
) -> Result<Option<Scan<'a>>, RootError> {
    let mut by_start: BTreeMap<Vec<u8>, Vec<Candidate>> = BTreeMap::new();
    for Alternative { glob, key } in alternatives {
        record_progress();
        let compiled = if is_literal(glob) {
            None
        } else {
            Some(Glob::new(glob).map_err(|cause| RootError::Glob(glob.clone(), cause))?)
        };
        let candidates = by_start.entry(literal_start(glob).into()).or_default();
        candidates.push(Candidate { key, glob: compiled });
    }
    let keys = BTreeSet::from_iter(alternatives.iter().map(|alternative| &alternative.key));
    let mut matched = BTreeSet::new();
    let mut inputs = 0;
    for entry in source.preview()? {
        record_progress();
        let entry = entry?;
        if matches!(entry.kind, EntryKind::Skipped(_)) {
            continue;
        }
        inputs += 1;
        let path = [&entry.path.0, &b"/"[..]].concat();
        for (start, rest) in (0..=path.len()).map(|end| path.split_at(end)) {
            let Some(candidates) = by_start.get_mut(start) else { continue };
            let found = candidates.extract_if(.., |candidate| candidate.matches(&entry, rest));
            matched.extend(found.map(|candidate| candidate.key));
        }
        let is_complete = matched.len() == keys.len();
        if is_complete || inputs > SCANNED_INPUTS_MIN + 2 * alternatives.len() {
            return Ok(Some(Scan { matched, is_complete }));
        }
    }
    Ok((inputs > 0).then_some(Scan { matched, is_complete: true }))
}
