//! What all reports share: each is a self-contained HTML file without scripts.

use askama::Template;
use dlc_os::progress;

use crate::job::Thumbnails;
use crate::summary::RowsSummary;
use crate::tile::{Figure, Palette, READABLE_SIDE, Size, Thumbnail, Tile};

pub(super) const STYLE: &str = include_str!("../web/report.css");
/// The longer side of a thumbnail that fills a small tile, in pixels.
pub(super) const SIDE_MIN: u32 = 256;
/// The pixels of all thumbnails of a section, which take about 3 MB: 48 get a side of 640.
const SECTION_PIXELS: usize = 48 * 640 * 640;

/// What a report says before its first section.
pub(super) struct Head<'a> {
    pub(super) summary: &'a RowsSummary,
    pub(super) headline: Option<String>,
    pub(super) remarks: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Renders a report. Control characters are replaced, because a file name could otherwise command
/// a terminal that prints the report. Tabs and line breaks stay.
pub(super) fn render(report: &impl Template) -> String {
    let is_unsafe = |character: char| character.is_control() && !"\n\t".contains(character);
    report.to_string().replace("\r\n", "\n").replace(is_unsafe, "\u{fffd}")
}

/// Reads the thumbnail of each tile, and draws the tiles. The fewer they are, the more pixels each
/// gets for its enlarged view. The image of an answer can always be read.
pub(super) fn draw(images: &mut impl Thumbnails, tiles: &[Tile], size: Size) -> Vec<Figure> {
    if tiles.iter().any(Tile::is_answer) {
        return draw_at(images, tiles, size, READABLE_SIDE);
    }
    let pictures: usize = tiles.iter().map(|tile| 1 + tile.neighbors().len()).sum();
    let side = (SECTION_PIXELS / pictures.max(1)).isqrt() as u32;
    draw_at(images, tiles, size, side.clamp(SIDE_MIN, READABLE_SIDE))
}

/// Like [`draw`], with thumbnails whose longer side has `side` pixels.
pub(super) fn draw_at(
    images: &mut impl Thumbnails,
    tiles: &[Tile],
    size: Size,
    side: u32,
) -> Vec<Figure> {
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
