//! Tells the further pages of a TIFF file from the thumbnails, masks and pyramid levels of its
//! first page.

use crate::tiff_directory::Directory;

/// The most directories that are examined, because they may form a cycle.
const DIRECTORIES_MAX: usize = 64;
const NEW_SUBFILE_TYPE: u16 = 254;
const SUBFILE_TYPE: u16 = 255;
const WIDTH: u16 = 256;
const HEIGHT: u16 = 257;
// The flags of `NewSubfileType` (TIFF 6.0, section 8).
const REDUCED: u32 = 1;
const PAGE: u32 = 2;
const MASK: u32 = 4;
/// The value of `SubfileType` for a reduced resolution.
const OLD_REDUCED: u32 = 2;

/// Returns whether a decoder of the first page would leave out another picture.
pub(crate) fn has_further_pages(file: &[u8]) -> bool {
    let Some(first) = Directory::first(file) else { return false };
    let Some(full_size) = size_of(first) else { return false };
    let others = std::iter::successors(first.next(), |directory| directory.next());
    others.take(DIRECTORIES_MAX).any(|directory| is_page(directory, full_size))
}

fn is_page(directory: Directory, full_size: [u64; 2]) -> bool {
    let Some(size) = size_of(directory) else { return false };
    let integer = |tag| directory.get(tag).and_then(|entry| entry.integer()).unwrap_or(0);
    let flags = integer(NEW_SUBFILE_TYPE);
    if flags & (REDUCED | MASK) != 0 || integer(SUBFILE_TYPE) == OLD_REDUCED {
        return false;
    }
    // Slide scanners do not mark their levels.
    flags & PAGE != 0 || !is_reduced_copy(size, full_size)
}

/// Returns whether an image has the proportions of the full one, and at most half its size.
fn is_reduced_copy([width, height]: [u64; 2], [full_width, full_height]: [u64; 2]) -> bool {
    // Each side may be rounded.
    let distortion = (width * full_height).abs_diff(height * full_width);
    width <= full_width.div_ceil(2) && distortion <= full_width + full_height
}

fn size_of(directory: Directory) -> Option<[u64; 2]> {
    let side = |tag| Some(directory.get(tag)?.integer()?.into());
    Some([side(WIDTH)?, side(HEIGHT)?])
}
