//! Recognizes the images from which a classifier has learned. Its accuracy on them says nothing
//! about other images.

use std::path::Path;

use dlc_datasets::Split;
use dlc_model::manifest::Training;
use dlc_storage::Glob;
use dlc_types::source::selection::split_root;

/// How the dataset of a job relates to the dataset of a [`Training`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overlap {
    /// They have no image in common.
    None,
    /// One dataset contains the other.
    Partial,
    /// They are one dataset.
    Same,
}

impl Overlap {
    /// Compares the dataset that has these `addresses` with the dataset of `training`.
    pub fn find(training: &Training, addresses: &[String]) -> Overlap {
        let pairs = training.datasets.iter().flat_map(|learned| {
            addresses.iter().map(move |address| Overlap::of(learned.as_ref(), address.as_ref()))
        });
        pairs.max().unwrap_or(Overlap::None)
    }

    fn of(learned: &Path, other: &Path) -> Overlap {
        let is_test =
            |name: &std::ffi::OsStr| name.to_str().and_then(Split::of) == Some(Split::Test);
        match other.strip_prefix(learned) {
            Ok(rest) if rest.as_os_str().is_empty() => Overlap::Same,
            // The training has held out the test split.
            Ok(rest) if rest.iter().any(is_test) => Overlap::None,
            Ok(_) => Overlap::Partial,
            Err(_) if learned.starts_with(other) => Overlap::Partial,
            Err(_) if selects(learned, other) || selects(other, learned) => Overlap::Partial,
            Err(_) => Overlap::None,
        }
    }
}

/// Returns whether the glob in `address`, if it has one, selects `path` or files below it.
fn selects(address: &Path, path: &Path) -> bool {
    let Some((root, Some(glob))) = split_root(&address.to_string_lossy()) else { return false };
    let (Ok(glob), Ok(rest)) = (Glob::new(&glob), path.strip_prefix(root)) else { return false };
    glob.matches(rest) || glob.may_match_below(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_split_and_other_datasets_have_no_training_images() {
        for (other, expected) in [
            ("/data/pets/", Overlap::Same),
            ("/data", Overlap::Partial),
            ("/data/pets/train", Overlap::Partial),
            ("/data/pets/*/*.jpg", Overlap::Partial),
            ("/data/pets/test", Overlap::None),
            ("/data/pets/val-*.tar", Overlap::None),
            ("/data/pets2", Overlap::None),
        ] {
            assert_eq!(Overlap::of("/data/pets".as_ref(), other.as_ref()), expected, "{other}");
        }
        for (other, expected) in [
            ("/data/train-000.tar", Overlap::Partial),
            ("/data/*.tar", Overlap::Partial),
            ("/data/val-*.tar", Overlap::None),
        ] {
            assert_eq!(Overlap::of("/data/train-*.tar".as_ref(), other.as_ref()), expected);
        }
    }
}
