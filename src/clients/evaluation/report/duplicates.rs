//! The report of `duplicates`: the groups side by side, the nearest other pairs, and the outliers.

use askama::Template;

use super::hits::Hit;
use super::page::{self, Head};
use crate::job::Thumbnails;
use crate::summary::RowsSummary;
use crate::tile::{Figure, Size, Tile};

/// The maximum number of groups on the page.
pub const GROUPS_SHOWN_MAX: usize = 100;
/// The maximum number of images of one group on the page.
pub const MEMBERS_SHOWN_MAX: usize = 6;
/// The number of pairs below the threshold on the page.
pub const NEAR_PAIRS_SHOWN: usize = 8;
/// The number of outliers on the page.
pub const OUTLIERS_SHOWN: usize = 24;

/// A group of duplicates, of which each has the cosine to its nearest image.
pub struct ShownGroup {
    /// The group's number in the output.
    pub number: usize,
    /// The number of all its images.
    pub size: usize,
    /// Some of its images. The one to keep comes first.
    pub images: Vec<Hit>,
}

#[derive(Template)]
#[template(path = "duplicates.html")]
struct DuplicatesReport<'a> {
    head: Head<'a>,
    groups: Vec<(&'a ShownGroup, Vec<Figure>)>,
    near_pairs: Vec<Vec<Figure>>,
    outliers: Vec<Figure>,
}

/// Renders `groups`, `near_pairs` and `outliers` below the `headline` and the `remarks`.
pub fn render_duplicates(
    images: &mut impl Thumbnails,
    summary: &RowsSummary,
    headline: String,
    remarks: Vec<String>,
    groups: &[ShownGroup],
    near_pairs: &[[Hit; 2]],
    outliers: &[Hit],
) -> String {
    let hits = groups.iter().flat_map(|group| &group.images);
    let hits = hits.chain(near_pairs.as_flattened()).chain(outliers);
    let tiles = Vec::from_iter(hits.map(|hit| Tile::of_similarity(&hit.file, hit.cosine)));
    let mut figures = page::draw(images, &tiles, Size::Small).into_iter();
    let mut take = |count| Vec::from_iter(figures.by_ref().take(count));
    let groups = groups.iter().map(|group| (group, take(group.images.len()))).collect();
    let near_pairs = near_pairs.iter().map(|pair| take(pair.len())).collect();
    page::render(&DuplicatesReport {
        head: Head { summary, headline: Some(headline), remarks, warnings: Vec::new() },
        groups,
        near_pairs,
        outliers: figures.collect(),
    })
}
