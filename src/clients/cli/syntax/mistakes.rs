//! Says what to type instead, for the usual mistakes on a command line.

use std::path::Path;

use clap::error::{ContextKind, ErrorKind};

use crate::output::table_output::is_table_path;

/// Returns advice to print instead of clap's `error`, if the command line `words` has a known
/// mistake.
pub fn explain(error: &clap::Error, words: &[String]) -> Option<String> {
    let argument = error.get(ContextKind::InvalidArg)?.to_string();
    match error.kind() {
        ErrorKind::UnknownArgument if argument.starts_with('-') => {
            Some(match error.get(ContextKind::SuggestedArg) {
                Some(similar) => format!("there is no option {argument}: did you mean {similar}?"),
                None => format!("there is no option {argument}: --help lists the options"),
            })
        }
        // Whatever follows the dataset of `infer` is taken for BATCH.
        ErrorKind::ValueValidation if argument == "[BATCH]" => {
            explain_surplus(&error.get(ContextKind::InvalidValue)?.to_string(), words)
        }
        ErrorKind::UnknownArgument => {
            // The line of usage names the command, whereas one of the `words` may be a path.
            let usage = error.get(ContextKind::Usage)?.to_string();
            let is_command = |name| usage.split_whitespace().any(|word| word == name);
            if is_command("infer") {
                explain_surplus(first_surplus(&argument, words), words)
            } else if is_command("train") {
                explain_paths("train", &argument, words)
            } else if is_command("evaluate") {
                explain_evaluate(&argument, words)
            } else {
                None
            }
        }
        _ => None,
    }
}

/// Returns the first word of `infer` after its dataset. The parser has complained about `unknown`,
/// but it has taken the word before that for BATCH without looking at it.
fn first_surplus<'a>(unknown: &'a str, words: &'a [String]) -> &'a str {
    match words.windows(3).find(|three| three[2] == unknown) {
        Some([dataset, batch, _]) if is_path(dataset) && is_path(batch) => batch,
        _ => unknown,
    }
}

/// Explains a word of `infer` that comes after the dataset, and is neither a number nor an option.
fn explain_surplus(surplus: &str, words: &[String]) -> Option<String> {
    let position = words.iter().position(|word| word == surplus)?;
    let previous = words[..position].last()?;
    // An existing path of the same kind as the dataset, as in `a.csv b.csv`, probably comes from a
    // glob that the shell has expanded, and is not meant as the output.
    let is_sibling = Path::new(previous).extension() == Path::new(surplus).extension()
        && previous.ends_with('/') == surplus.ends_with('/');
    if is_table_path(surplus) && !(is_sibling && is_path(surplus)) {
        return Some(format!(
            "`infer` takes one dataset: to write the table, type `--out {surplus}`"
        ));
    }
    explain_paths("infer", surplus, words)
}

/// Explains a word of `evaluate` that is neither its table nor an option.
fn explain_evaluate(surplus: &str, words: &[String]) -> Option<String> {
    if words.windows(3).any(|three| three[0] == "--dataset" && three[2] == surplus) {
        return explain_paths("evaluate", surplus, words);
    }
    let no_comparison = "`evaluate` takes one table, and cannot compare two";
    let advice = if words.iter().any(|word| word.split('=').next() == Some("--dataset")) {
        format!("{no_comparison}: evaluate each of them")
    } else if dlc_datasets::is_table(surplus) {
        // A dataset can be a list or a Parquet file, and then looks like a table.
        format!("{no_comparison}. If {surplus} is the dataset, type `--dataset {surplus}`")
    } else {
        format!("`evaluate` takes one table: for true labels, type `--dataset {surplus}`")
    };
    is_path(surplus).then_some(advice)
}

/// Explains the word `surplus`, if it is the second of several paths where `command` takes one.
fn explain_paths(command: &str, surplus: &str, words: &[String]) -> Option<String> {
    let first = words.iter().position(|word| word == surplus)?.checked_sub(1)?;
    let paths = Vec::from_iter(words[first..].iter().take_while(|word| is_path(word)));
    if paths.len() < 2 {
        return None;
    }
    let glob = guess_glob(&paths);
    let remedy = if matches_others(&glob, &paths) {
        "run it for each of them, or name a list of their files".into()
    } else {
        format!("put a glob in quotes, as in '{glob}', so that the shell does not expand it")
    };
    Some(format!("`{command}` takes one dataset, but got several paths: {remedy}"))
}

/// Returns whether `glob` also matches a neighbor of the first of `paths` that is not among them.
/// The user has then chosen these paths, and no shell has.
fn matches_others(glob: &str, paths: &[&String]) -> bool {
    let first = Path::new(paths[0]);
    let pattern = glob.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let Some((start, end)) = pattern.split_once('*') else { return false };
    let entries = Path::new(".").join(first).with_file_name("").read_dir();
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = first.with_file_name(&name);
        let matches = !name.starts_with('.') && name.starts_with(start) && name.ends_with(end);
        let is_named = paths.iter().any(|named| Path::new(named) == path);
        if matches && !is_named && path.is_dir() == first.is_dir() {
            return true;
        }
    }
    false
}

fn is_path(word: &str) -> bool {
    Path::new(word).symlink_metadata().is_ok()
}

/// Returns a glob that a shell could have expanded to `paths`.
fn guess_glob(paths: &[&String]) -> String {
    let mut glob = Vec::new();
    for (depth, first) in paths[0].split('/').enumerate() {
        let names =
            Vec::from_iter(paths.iter().map(|path| path.split('/').nth(depth).unwrap_or_default()));
        if names.iter().all(|name| *name == first) {
            glob.push(first.to_string());
            continue;
        }
        let (stem, extension) = first.split_at(first.find('.').unwrap_or(first.len()));
        let start = stem.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let start = if names.iter().all(|name| name.starts_with(start)) { start } else { "" };
        let end = if names.iter().all(|name| name.ends_with(extension)) { extension } else { "" };
        glob.push(format!("{start}*{end}"));
    }
    // Only a final slash makes a glob select the contents of directories.
    let lacks_slash = Path::new(paths[0]).is_dir() && !paths[0].ends_with('/');
    glob.join("/") + if lacks_slash { "/" } else { "" }
}
