//! Which formats of a data directory this release opens. It converts their values as it reads them.

use std::path::Path;

use super::data_directory::FORMAT;
use super::error::DiskError;

/// A commit that opens each format from before release 0.1. No program has written format 14.
const UNRELEASED: [(u32, &str); 16] = [
    (1, "dd4fc6d5"),
    (2, "21960676"),
    (3, "2d121fd4"),
    (4, "ae0d2a6f"),
    (5, "37cd7d1e"),
    (6, "c310b707"),
    (7, "ca3ed5b6"),
    (8, "0d10445a"),
    (9, "1279b30a"),
    (10, "8b8e85fc"),
    (11, "b3362c48"),
    (12, "5ef1e6ed"),
    (13, "235b95f1"),
    (15, "812a3c70"),
    (16, "f7dcb5f6"),
    (17, "7a3ce00a"),
];
/// The format of release 0.1. Each later release has raised it by one.
const FIRST_RELEASED: u32 = 18;

fn number_in(format: &str) -> Option<u32> {
    format.strip_prefix("dlc data directory, format ")?.trim_end().parse().ok()
}

/// Fails if this release cannot read the directory `path`, whose `format` file has this content.
pub(super) fn check_format(path: &Path, format: &str) -> Result<(), DiskError> {
    let own = number_in(FORMAT).expect("the format has a number");
    let opener = match number_in(format) {
        Some(number) if (FIRST_RELEASED..=own).contains(&number) => return Ok(()),
        Some(number) if number > own => format!("release 0.{}", number - FIRST_RELEASED + 1),
        number => match UNRELEASED.iter().find(|(known, _)| Some(*known) == number) {
            Some((_, commit)) => format!("the commit {commit}"),
            None => "the program that wrote it".into(),
        },
    };
    let found = format.trim_end().chars().take(80).collect();
    Err(DiskError::Format { path: path.into(), found, opener })
}
