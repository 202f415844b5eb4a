//! Selects the files below a dataset's directory by their paths.
//!
//! | wildcard | matches |
//! |---|---|
//! | `*`, `?`, `[a-z]` | characters within one name |
//! | `**` | any number of directories |
//! | `{a,b}` | one of the alternatives |
//! | `{000..127}` | one of the numbers, as in the names of WebDataset shards |
//!
//! A glob that ends with the extension of a shard format also selects the contents of the
//! directories that it matches, because Spark's `table.parquet` is a directory. So does a glob
//! whose last path component has no wildcard other than braces: `{cats,dogs}` selects the files in
//! both directories, just as the plain path `cats` selects the files in `cats/`.

use std::ffi::OsStr;
use std::path::Path;

use dlc_types::source::selection::{Format, join_glob, literal_start};
use globset::{GlobBuilder, GlobMatcher};

use crate::braces;
use crate::names::is_ignored_name;

/// The number ranges of a glob have at most this many numbers together.
const NUMBERS_MAX: usize = 20_000;
/// The maximum number of globs that [`each_series`] returns. Each of them is listed separately.
const SERIES_MAX: usize = 1_000;

/// Why a glob is unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GlobError {
    /// The glob's syntax is wrong, for this reason.
    #[error("{0}. Put a backslash before a bracket that is part of a name")]
    Syntax(String),
    /// The glob's number ranges are too long.
    #[error("it names more than {NUMBERS_MAX} numbers: use `*` instead")]
    TooManyNumbers,
    /// The glob's alternatives, such as `{train,valid}`, have too many combinations to check that
    /// each combination matches a file.
    #[error("it has too many alternatives before a range or other alternatives: use `*` instead")]
    TooManyAlternatives,
}

/// A compiled glob.
#[derive(Clone, Debug)]
pub struct Glob {
    whole: GlobMatcher,
    /// A matcher for each path component before the first `**`, or before alternatives that contain
    /// a slash.
    names: Vec<GlobMatcher>,
    /// Whether no matching path has more components than `names` has matchers.
    has_fixed_depth: bool,
    /// The literal prefix of all matching paths.
    start: String,
    /// The glob's literal prefix for each alternative in its first braces. Every match begins with
    /// one of these prefixes. Set only if `names` stops at braces with a slash, such as `{a/b,c}`.
    choice_starts: Option<Vec<String>>,
    /// Whether the glob has the extension of a shard format.
    has_shards: bool,
    /// Whether the glob selects the contents of the directories that it matches.
    selects_contents: bool,
    /// A matcher for each path component that begins with a dot or an underscore.
    hidden_names: Vec<GlobMatcher>,
}

impl Glob {
    /// Compiles `text`.
    ///
    /// # Errors
    /// The glob is malformed or too large.
    pub fn new(text: &str) -> Result<Glob, GlobError> {
        let expanded = expand_ranges(text)?;
        let parts = Vec::from_iter(expanded.split('/').filter(|name| !matches!(*name, "" | ".")));
        let fixed = parts.iter().take_while(|name| **name != "**");
        // Splitting alternatives such as `{a/b,c}` at their slash leaves a component that does not
        // compile. `names` ends there, and `is_cut` is true.
        let names = Vec::from_iter(fixed.map_while(|name| compile(name).ok()));
        let has_shards = Format::of(text) != Format::Images;
        let selects_contents = has_shards || braces::spells_out_last_name(text);
        let is_cut = parts.get(names.len()).is_some_and(|name| *name != "**");
        let choices = first_choices(&parts.join("/")).filter(|_| is_cut);
        let choice_starts = choices.map(|all| all.iter().map(|glob| literal_start(glob)).collect());
        Ok(Glob {
            whole: compile(&parts.join("/"))?,
            has_fixed_depth: names.len() == parts.len() && !selects_contents,
            names,
            start: literal_start(text),
            choice_starts,
            has_shards,
            selects_contents,
            hidden_names: hidden_names(&parts),
        })
    }

    /// Returns the text with which all matching paths begin.
    pub fn start(&self) -> &str {
        &self.start
    }

    /// Returns whether the glob selects the file at `path`, which is relative to the root.
    pub fn matches(&self, path: &Path) -> bool {
        let mut parents = path.ancestors().skip(1).filter(|parent| *parent != Path::new(""));
        self.whole.is_match(path)
            || self.selects_contents && parents.any(|parent| self.whole.is_match(parent))
    }

    /// Returns whether the glob selects `path` as a shard: the glob has the extension of a shard
    /// format, as `*.tar` does, and matches `path` itself, not merely a parent directory.
    pub fn names_shard(&self, path: &Path) -> bool {
        self.has_shards && self.whole.is_match(path)
    }

    /// Returns whether the hidden `name` matches a component of the glob that itself begins with a
    /// dot or an underscore. A plain `*` does not count.
    pub fn asks_for_hidden(&self, name: &OsStr) -> bool {
        self.hidden_names.iter().any(|glob| glob.is_match(name))
    }

    /// Returns whether a path below `directory` could match.
    pub fn may_match_below(&self, directory: &Path) -> bool {
        if self.has_fixed_depth && directory.iter().count() >= self.names.len() {
            return false;
        }
        if !directory.iter().zip(&self.names).all(|(name, glob)| glob.is_match(name)) {
            return false;
        }
        let Some(starts) = &self.choice_starts else { return true };
        let prefix = [directory.as_os_str().as_encoded_bytes(), b"/"].concat();
        let is_root = prefix == b"/";
        // The directory and an alternative must agree up to the end of the shorter of the two.
        is_root || starts.iter().any(|start| start.bytes().zip(&prefix).all(|(a, b)| a == *b))
    }
}

/// Compiles a matcher for each path component in `names` that begins with a dot or an underscore.
/// The alternatives in a component such as `{a,_b}` count separately.
fn hidden_names(names: &[&str]) -> Vec<GlobMatcher> {
    let each_choice = |name: &&str| first_choices(name).unwrap_or_else(|| vec![name.to_string()]);
    let hidden = names.iter().flat_map(each_choice).filter(|name| name.starts_with(['.', '_']));
    hidden.filter_map(|name| compile(&name).ok()).collect()
}

/// Returns whether `glob` has no wildcard.
pub fn is_literal(glob: &str) -> bool {
    // `literal_start` unescapes the text before the first wildcard. `join_glob` escapes that text
    // again, and may append a slash.
    join_glob(&literal_start(glob), None).trim_end_matches('/') == glob
}

/// Returns whether a listing with this `glob` skips `name` as hidden or generated.
pub(crate) fn is_ignored(name: &OsStr, glob: Option<&Glob>) -> bool {
    is_ignored_name(name) && !glob.is_some_and(|glob| glob.asks_for_hidden(name))
}

/// Compiles a glob whose wildcards do not match `/`.
///
/// # Errors
/// The glob is malformed or too large.
pub fn compile(text: &str) -> Result<GlobMatcher, GlobError> {
    let invalid = |error: globset::Error| GlobError::Syntax(error.kind().to_string());
    let glob = GlobBuilder::new(text).literal_separator(true).empty_alternates(true).build();
    let glob = glob.map_err(invalid)?;
    // A set reports an expression that is too large, where a single matcher would panic.
    globset::GlobSet::new([&glob]).map_err(invalid)?;
    Ok(glob.compile_matcher())
}

/// Rewrites `{08..10}` as `{08,09,10}`.
fn expand_ranges(glob: &str) -> Result<String, GlobError> {
    let mut parts = glob.split('{');
    let mut expanded = parts.next().unwrap_or_default().to_string();
    let mut count: usize = 0;
    for part in parts {
        let range = if expanded.ends_with('\\') { None } else { parse_range(part) };
        expanded.push('{');
        let Some(NumberRange { first, last, width, rest }) = range else {
            expanded += part;
            continue;
        };
        count = count.saturating_add(last - first).saturating_add(1);
        if count > NUMBERS_MAX {
            return Err(GlobError::TooManyNumbers);
        }
        let numbers = Vec::from_iter((first..=last).map(|number| format!("{number:0width$}")));
        expanded += &format!("{}}}{rest}", numbers.join(","));
    }
    Ok(expanded)
}

/// Returns one glob for each combination of the numbers in the ranges of `glob`.
pub fn each_number(glob: &str) -> Box<dyn Iterator<Item = String> + '_> {
    let Some((start, NumberRange { first, last, width, rest })) = first_range(glob) else {
        return Box::new(std::iter::once(glob.into()));
    };
    Box::new((first..=last).flat_map(move |number| {
        each_number(rest).map(move |rest| format!("{start}{number:0width$}{rest}"))
    }))
}

/// Returns whether `glob` has a range of numbers.
pub fn has_range(glob: &str) -> bool {
    first_range(glob).is_some()
}

/// Returns the text before the first range, and that range.
fn first_range(glob: &str) -> Option<(&str, NumberRange<'_>)> {
    opening_braces(glob).find_map(|at| Some((&glob[..at], parse_range(&glob[at + 1..])?)))
}

fn opening_braces(glob: &str) -> impl Iterator<Item = usize> {
    glob.match_indices('{').map(|(at, _)| at).filter(|at| !glob[..*at].ends_with('\\'))
}

/// Returns one glob for each choice among the alternatives before or around a range, as in
/// `{train,val}-{0..9}.tar`. Alternatives after the last range, as in `{0..9}.{jpg,png}`, are not
/// expanded.
pub fn each_series(glob: &str) -> Result<Vec<String>, GlobError> {
    let mut series = Vec::new();
    let mut pending = vec![glob.to_string()];
    while let Some(glob) = pending.pop() {
        if series.len() == SERIES_MAX {
            return Err(GlobError::TooManyAlternatives);
        }
        let mut groups = braces::groups(&glob).into_iter();
        let first = groups.find(|group| parse_range(&glob[group.span.start + 1..]).is_none());
        match first.filter(|group| has_range(&glob[group.span.start..])) {
            Some(group) => {
                let choices = Vec::from_iter(group.choices(&glob).map(|choice| choice.glob));
                pending.extend(choices.into_iter().rev());
            }
            None => series.push(glob),
        }
    }
    Ok(series)
}

/// Expands the first brace group of `glob`, so that `{a,b}/*` gives `a/*` and `b/*`. Returns `None`
/// if there is no brace group.
fn first_choices(glob: &str) -> Option<Vec<String>> {
    Some(braces::groups(glob).first()?.choices(glob).map(|choice| choice.glob).collect())
}

struct NumberRange<'a> {
    first: usize,
    last: usize,
    /// Numbers are padded with zeros to this many digits.
    width: usize,
    /// What follows the closing brace.
    rest: &'a str,
}

fn parse_range(after_brace: &str) -> Option<NumberRange<'_>> {
    let (inside, rest) = after_brace.split_once('}')?;
    let (first, last) = inside.split_once("..")?;
    let width = first.len();
    let range = NumberRange { first: first.parse().ok()?, last: last.parse().ok()?, width, rest };
    Some(range).filter(|range| range.first <= range.last && width <= 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matching<'a>(glob: &str, paths: &[&'a str]) -> Vec<&'a str> {
        let glob = Glob::new(glob).unwrap();
        paths.iter().copied().filter(|path| glob.matches(path.as_ref())).collect()
    }

    #[test]
    fn only_two_stars_cross_directories() {
        let paths = ["a.jpg", "b/a.jpg", "b/c/a.jpg", "a.png"];
        assert_eq!(matching("*.jpg", &paths), ["a.jpg"]);
        assert_eq!(matching("*/*.{jpg,png}", &paths), ["b/a.jpg"]);
        assert_eq!(matching("**/*.jpg", &paths), paths[..3]);
    }

    #[test]
    fn number_ranges_keep_their_zeros() {
        let paths = ["s-007.tar", "s-008.tar", "s-8.tar", "s-010.tar", "s-011.tar"];
        assert_eq!(matching("s-{008..010}.tar", &paths), ["s-008.tar", "s-010.tar"]);
        assert_eq!(matching("s-{00000..19999}.tar", &["s-19999.tar"]).len(), 1);
        assert_eq!(Glob::new("{0..20000}").err(), Some(GlobError::TooManyNumbers));
    }

    #[test]
    fn directories_without_matches_are_not_entered() {
        let enters = |glob, path: &str| Glob::new(glob).unwrap().may_match_below(path.as_ref());
        assert!(enters("2026-*/*.jpg", "2026-01") && enters("a/**/*.jpg", "a/b/c"));
        assert!(enters("{a/b,c}/*.jpg", "a/b") && enters("{a/b,c}/**", "c/d"));
        assert!(enters(r"{a\,b/c,d}/**", "a,b") && !enters("{a/b,c}/**", "a/bc"));
        assert!(!enters("2026-*/*.jpg", "2025-01") && !enters("2026-*/*.jpg", "2026-01/a"));
        assert!(!enters("*.tar", "a") && !enters("a/**/*.jpg", "b"));
    }
}
