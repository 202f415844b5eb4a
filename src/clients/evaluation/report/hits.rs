//! The report of `search`: the images that are most similar to a query.

use askama::Template;

use super::page::{self, Head};
use crate::job::Thumbnails;
use crate::summary::RowsSummary;
use crate::tile::{Figure, Size, Tile};

/// The maximum number of images on the page. Their thumbnails take about 10 MB.
const IMAGES_MAX: usize = 500;

/// A row that a search has found.
#[derive(Clone, Debug, PartialEq)]
pub struct Hit {
    /// The name of the image.
    pub file: String,
    /// The cosine similarity between the image's embedding and the query's, from -1 to 1.
    pub cosine: f32,
}

#[derive(Template)]
#[template(path = "hits.html")]
struct HitsReport<'a> {
    head: Head<'a>,
    figures: Vec<Figure>,
}

/// Renders the `hits` of `query`, which are sorted with the best first. The title names the model
/// and the dataset of `summary`.
pub fn render_hits(
    images: &mut impl Thumbnails,
    summary: &RowsSummary,
    query: &str,
    hits: &[Hit],
) -> String {
    let shown = &hits[..hits.len().min(IMAGES_MAX)];
    let tiles = Vec::from_iter(shown.iter().map(|hit| Tile::of_similarity(&hit.file, hit.cosine)));
    let remark = format!(
        "The best {} by cosine similarity. A search always finds some images, so they need not match.",
        shown.len()
    );
    let headline = Some(format!("“{query}”"));
    page::render(&HitsReport {
        head: Head { summary, headline, remarks: vec![remark], warnings: Vec::new() },
        figures: page::draw(images, &tiles, Size::Small),
    })
}
