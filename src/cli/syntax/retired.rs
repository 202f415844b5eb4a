//! What replaces the commands and options that release 0.2 has removed.

use clap::error::ContextKind;

const CLASSIFY: &str = "`classify` was removed in 0.2. Use: dlc infer MODEL DIR --out rows.csv\n\
    For labels of your own: dlc infer google/siglip-base-patch16-224 DIR --labels \"rose, tulip\" \
    --out rows.csv (bin/examples/sort_photographs.py replaces --sort-into)";
const FIND: &str = "`find` was removed in 0.2. Use: dlc infer google/siglip-base-patch16-224 DIR \
    --normalize --out table/\nbin/examples/search_table.py then searches that table by text";
const SORT_INTO: &str = "--sort-into was removed in 0.2: bin/examples/sort_photographs.py sorts \
    images by the labels that `dlc infer` gives them";

/// Returns what to use in place of `command`, if it was removed.
pub(crate) fn replacement(command: &str) -> Option<&'static str> {
    match command {
        "classify" => Some(CLASSIFY),
        "find" => Some(FIND),
        _ => None,
    }
}

/// Returns what to use instead, if the parser has failed on a removed command or option.
pub(crate) fn explain(error: &clap::Error) -> Option<&'static str> {
    if let Some(command) = error.get(ContextKind::InvalidSubcommand) {
        return replacement(&command.to_string());
    }
    (error.get(ContextKind::InvalidArg)?.to_string() == "--sort-into").then_some(SORT_INTO)
}
