//! Matches the images in a [section](crate::shards::section) with their sidecars: captions, classes
//! and other metadata.
//!
//! | image | its possible `txt` sidecars, in order of preference |
//! |---|---|
//! | `a.png` | `a.txt`, `a.png.txt` |
//! | `a.left.png` | `a.left.txt`, `a.left.png.txt`, and `a.txt`, which its whole sample shares |
//!
//! The members of a sample have the same *key*: the path up to the first dot of the name. A sidecar
//! in the image's own sample is preferred, because WebDataset lets keys repeat.

use std::collections::{HashMap, HashSet};

/// A member of a tar archive: an image, or a sidecar file with metadata about an image.
pub(super) struct Member<T> {
    pub(super) name: String,
    /// The number of the member's WebDataset sample, within the section that was read.
    pub(super) sample: usize,
    pub(super) content: T,
}

/// The result of looking for an image's sidecar. A number is an index into the sidecars.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Match {
    /// The metadata file at this index is named after the image, as `a.txt` is after `a.png`.
    Own(usize),
    /// The metadata file at this index belongs to all images of a WebDataset sample, as `a.txt`
    /// does to `a.left.png` and `a.right.png`.
    Shared(usize),
    Missing,
    /// Several sidecars fit the image, or the one that fits may belong to another image.
    Ambiguous,
}

impl Match {
    pub(super) fn index(self) -> Option<usize> {
        match self {
            Match::Own(index) | Match::Shared(index) => Some(index),
            Match::Missing | Match::Ambiguous => None,
        }
    }
}

/// Splits a path at the first dot of its file name, into what WebDataset calls key and extension.
pub(super) fn split_key(path: &str) -> (&str, &str) {
    let name = path.rfind('/').map_or(0, |slash| slash + 1);
    path[name..].find('.').map_or((path, ""), |dot| (&path[..name + dot], &path[name + dot + 1..]))
}

/// Returns `path` without its last extension.
pub(super) fn stem(path: &str) -> &str {
    path.rsplit_once('.').filter(|(_, last)| !last.contains('/')).map_or(path, |(stem, _)| stem)
}

/// Returns `path` without `extension`, ignoring case, or `None` if it has another extension.
pub(super) fn strip_extension<'a>(path: &'a str, extension: &str) -> Option<&'a str> {
    let (start, end) = path.split_at_checked(path.len().checked_sub(extension.len())?)?;
    start.strip_suffix('.').filter(|_| end.eq_ignore_ascii_case(extension))
}

pub(super) fn has_several_dots(path: &str) -> bool {
    split_key(path).1.contains('.')
}

/// Finds the sidecar with this `extension` for each of the `images`.
pub(super) fn match_images<I, S>(
    images: &[Member<I>],
    sidecars: &[Member<S>],
    extension: &str,
) -> Vec<Match> {
    if sidecars.iter().all(|sidecar| strip_extension(&sidecar.name, extension).is_none()) {
        return vec![Match::Missing; images.len()];
    }
    let index = Index::new(images, sidecars, extension);
    let own = |image: &Member<I>| index.find(image, [stem(&image.name), &image.name]);
    let mut matches = Vec::from_iter(images.iter().map(own));
    if !matches.contains(&Match::Missing) {
        return matches;
    }
    let owned: HashSet<usize> = matches.iter().filter_map(|found| found.index()).collect();
    // If `shoe.red.png` has its own caption, then `shoe.txt` is not about `shoe.blue.png` either.
    let unshared_keys: HashSet<&str> = (images.iter().zip(&matches))
        .filter(|(image, found)| has_several_dots(&image.name) && **found != Match::Missing)
        .map(|(image, _)| split_key(&image.name).0)
        .collect();
    for (image, found) in images.iter().zip(&mut matches) {
        if *found != Match::Missing {
            continue;
        }
        let (key, rest) = split_key(&image.name);
        // `shoe.2.png` may be another view of `shoe.png`, or another product.
        let is_numbered = rest.starts_with(|first: char| first.is_ascii_digit());
        // Try shorter names. `find` returns `Own` for any unique hit, but such a sidecar is not
        // named after this image, so at best it is shared.
        *found = match index.find(image, [stem(stem(&image.name)), key]) {
            Match::Own(sidecar) if !owned.contains(&sidecar) => Match::Shared(sidecar),
            Match::Own(_) if unshared_keys.contains(key) => Match::Missing,
            Match::Own(_) if is_numbered => Match::Ambiguous,
            Match::Own(sidecar) => Match::Shared(sidecar),
            other => other,
        };
    }
    matches
}

/// Returns the indexes of the sidecars with this `extension` whose images are not among `images`.
pub(super) fn find_orphans<I, S>(
    images: &[Member<I>],
    sidecars: &[Member<S>],
    extension: &str,
    matches: &[Match],
) -> Vec<usize> {
    let used: HashSet<usize> = matches.iter().filter_map(|found| found.index()).collect();
    // In these samples, a dot separates the key from a field name. An unused `a.de.txt` is then
    // just another field, and not the caption of a missing `a.de.png`.
    let plain_samples: HashSet<usize> = (images.iter().zip(matches))
        .filter(|(image, found)| match found {
            Match::Own(_) => !has_several_dots(&image.name),
            Match::Shared(_) | Match::Ambiguous => true,
            Match::Missing => false,
        })
        .map(|(image, _)| image.sample)
        .collect();
    let is_orphan = |index: &usize| {
        let Member { name, sample, .. } = &sidecars[*index];
        strip_extension(name, extension).is_some()
            && !used.contains(index)
            && !plain_samples.contains(sample)
    };
    (0..sidecars.len()).filter(is_orphan).collect()
}

/// Finds the file that accompanies an image in an archive, such as the caption `a.txt` of `a.jpg`.
/// There is one index for each extension of such sidecar files.
struct Index<'a> {
    /// The sidecars by name without the extension. Each is entered under its sample's number, and
    /// under `None` for lookups across samples.
    sidecars: HashMap<(&'a str, Option<usize>), Match>,
    image_counts: HashMap<&'a str, usize>,
}

impl<'a> Index<'a> {
    fn new<I, S>(images: &'a [Member<I>], sidecars: &'a [Member<S>], extension: &str) -> Self {
        let mut by_name = HashMap::with_capacity(2 * sidecars.len());
        for (index, sidecar) in sidecars.iter().enumerate() {
            let Some(name) = strip_extension(&sidecar.name, extension) else { continue };
            for sample in [Some(sidecar.sample), None] {
                let entry = by_name.entry((name, sample));
                entry.and_modify(|found| *found = Match::Ambiguous).or_insert(Match::Own(index));
            }
        }
        let mut image_counts = HashMap::with_capacity(images.len());
        for image in images {
            *image_counts.entry(&*image.name).or_default() += 1;
        }
        Index { sidecars: by_name, image_counts }
    }

    /// Finds a sidecar file, such as a caption, with one of these `names`, preferably in the same
    /// WebDataset sample as `image`.
    fn find<I>(&self, image: &Member<I>, names: [&str; 2]) -> Match {
        let find =
            |sample| names.iter().find_map(|name| self.sidecars.get(&(*name, sample)).copied());
        if let Some(in_own_sample) = find(Some(image.sample)) {
            return in_own_sample;
        }
        match find(None) {
            // A sidecar in another sample could belong to any image with this name.
            Some(_) if self.image_counts[&*image.name] > 1 => Match::Ambiguous,
            Some(found) => found,
            None => Match::Missing,
        }
    }
}
