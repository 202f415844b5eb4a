//! What all reports share: each is a self-contained HTML file without scripts.

use askama::Template;
use dlc_os::progress;

use crate::job::Thumbnails;
use crate::summary::RowsSummary;
use crate::tile::{Figure, Palette, Size, Thumbnail, Tile};

pub(super) const STYLE: &str = include_str!("../web/report.css");

/// What a report says before its first section.
pub(super) struct Head<'a> {
    pub(super) summary: &'a RowsSummary,
    pub(super) headline: Option<String>,
    pub(super) remarks: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Renders a report. Control characters are replaced, because a file name could otherwise command
/// a terminal that prints the report.
pub(super) fn render(report: &impl Template) -> String {
    let is_unsafe = |character: char| character.is_control() && character != '\n';
    report.to_string().replace(is_unsafe, "\u{fffd}")
}

/// Reads the thumbnail of each tile, and draws the tiles.
pub(super) fn draw(images: &mut impl Thumbnails, tiles: &[Tile], size: Size) -> Vec<Figure> {
    // The longer side of a thumbnail, in pixels.
    let side = match size {
        Size::Small => 256,
        Size::Large => 640,
    };
    let mut thumbnail_of = |tile: &Tile| match images.thumbnail(tile.image(), side) {
        Some(jpeg) => Thumbnail::Jpeg(tile.paint(jpeg)),
        None => Thumbnail::Missing,
    };
    let mut palette = Palette::default();
    let mut figures = Vec::new();
    for tile in progress::files(tiles.len() as u64, "report").wrap_iter(tiles.iter()) {
        figures.push(Figure::new(tile, &mut thumbnail_of, size, &mut palette));
    }
    figures
}
