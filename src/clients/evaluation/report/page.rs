//! What all reports share: each is a self-contained HTML file without scripts.

use std::iter;

use askama::Template;
use dlc_image::isolated::{self, DecodeError};
use dlc_os::progress;
use rayon::prelude::*;

use crate::job::{Picture, Thumbnails};
use crate::summary::RowsSummary;
use crate::tile::{Figure, Palette, READABLE_SIDE, Size, Thumbnail, Tile};

pub(super) const STYLE: &str = include_str!("../web/report.css");
/// The longer side of a thumbnail that fills a small tile, in pixels.
pub(super) const SIDE_MIN: u32 = 256;
/// The pixels of all thumbnails of a section, which take about 3 MB: 48 get a side of 640.
const SECTION_PIXELS: usize = 48 * 640 * 640;
/// The number of files that are in memory at once, which also bounds the number of sandboxes.
const PICTURES_AT_ONCE: usize = 8;
/// No further file is read while the files in memory have this size.
const BYTES_AT_ONCE: usize = 64 << 20;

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
    let mut thumbnails = make_thumbnails(images, tiles, side).into_iter();
    let mut thumbnail_of = |_: &Tile| thumbnails.next().expect("each picture has a thumbnail");
    let mut palette = Palette::default();
    tiles.iter().map(|tile| Figure::new(tile, &mut thumbnail_of, size, &mut palette)).collect()
}

/// Returns the thumbnail of each tile that has a picture, followed by its neighbors' thumbnails.
/// The images are read in that order, and decoded in parallel in sandboxes.
fn make_thumbnails(images: &mut impl Thumbnails, tiles: &[Tile], side: u32) -> Vec<Thumbnail> {
    let all_tiles = tiles.iter().flat_map(|tile| iter::once(tile).chain(tile.neighbors()));
    let shown = Vec::from_iter(all_tiles.filter(|tile| tile.has_picture()));
    let bar = progress::files(shown.len() as u64, "report");
    let mut thumbnails = Vec::with_capacity(shown.len());
    while thumbnails.len() < shown.len() {
        let group = &shown[thumbnails.len()..];
        let pictures = read_some(images, group, side);
        let jpegs = shrink_all(&pictures, |file| isolated::thumbnail(file, side));
        thumbnails.par_extend(jpegs.into_par_iter().zip(group).map(|(jpeg, tile)| {
            jpeg.map_or(Thumbnail::Missing, |jpeg| Thumbnail::Jpeg(tile.paint(jpeg)))
        }));
        bar.set_position(thumbnails.len() as u64);
    }
    thumbnails
}

/// Returns a JPEG for each of `pictures`, or `None` if it has none. Files are decoded in parallel,
/// so one may find too little free memory. A rejected file is therefore decoded again, alone.
fn shrink_all(
    pictures: &[Option<Picture>],
    shrink_file: impl Fn(&[u8]) -> Result<Vec<u8>, DecodeError> + Sync,
) -> Vec<Option<Vec<u8>>> {
    let shrink = |picture: &Option<Picture>| match picture {
        Some(Picture::File(file)) => shrink_file(file).map(Some),
        Some(Picture::Thumbnail(jpeg)) => Ok(Some(jpeg.clone())),
        None => Ok(None),
    };
    let mut results: Vec<_> = pictures.par_iter().map(shrink).collect();
    for (result, picture) in results.iter_mut().zip(pictures) {
        if matches!(result, Err(DecodeError::Rejected(_))) {
            *result = shrink(picture);
        }
    }
    results.into_iter().map(Result::unwrap_or_default).collect()
}

/// Reads the pictures of the first `tiles`, as many as are decoded at once.
fn read_some(images: &mut impl Thumbnails, tiles: &[&Tile], side: u32) -> Vec<Option<Picture>> {
    let mut pictures = Vec::new();
    let mut bytes = 0;
    for tile in tiles.iter().take(PICTURES_AT_ONCE) {
        let picture = images.picture(tile.image(), side);
        if let Some(Picture::File(file)) = &picture {
            bytes += file.len();
        }
        pictures.push(picture);
        if bytes >= BYTES_AT_ONCE {
            break;
        }
    }
    pictures
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use dlc_types::row::RowImage;

    use super::*;

    /// A dataset whose files all have this many bytes.
    struct FilesOf(usize);

    impl Thumbnails for FilesOf {
        fn picture(&mut self, _: &RowImage, _: u32) -> Option<Picture> {
            Some(Picture::File(vec![0; self.0]))
        }
    }

    #[test]
    fn large_files_are_read_in_smaller_groups() {
        let tile = Tile::of_example("a.png", "cat");
        let files_read = |bytes| read_some(&mut FilesOf(bytes), &[&tile; 20], SIDE_MIN).len();
        assert_eq!(files_read(1 << 20), 8);
        assert_eq!(files_read(30 << 20), 3);
        assert_eq!(files_read(100 << 20), 1);
    }

    #[test]
    fn a_file_that_found_too_little_memory_gets_its_thumbnail() {
        let is_memory_short = AtomicBool::new(true);
        let pictures = ["large", "broken"].map(|name| Some(Picture::File(name.into())));
        let jpegs = shrink_all(&pictures, |file| match file {
            b"broken" => Err(DecodeError::Invalid("not an image".into())),
            _ if is_memory_short.swap(false, Ordering::Relaxed) => {
                Err(DecodeError::Rejected("too little memory".into()))
            }
            _ => Ok(vec![7]),
        });
        assert_eq!(jpegs, [Some(vec![7]), None]);
    }
}
