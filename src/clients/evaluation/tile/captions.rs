//! Finds places for the captions of boxes, where they hide neither small boxes nor each other.

use super::figure::{Size, caption};
use crate::detection::{BoxKind, DrawnBox, DrawnImage, Rectangle};

/// The width and the height that are assumed to be available for a large tile on a narrow screen,
/// in CSS pixels.
const LARGE_TILE_FRAME: (f64, f64) = (350.0, 480.0);
/// The same for the enlarged view, which alone shows the captions of a small tile.
const ENLARGED_FRAME: (f64, f64) = (850.0, 850.0);
/// The width of a caption's character, in CSS pixels.
const CHARACTER_WIDTH: f64 = 8.0;
const LINE_HEIGHT: f64 = 16.0;
/// A box with a side shorter than this many lines of text is small, and no caption may cover it.
const SMALL_LINES: f64 = 3.0;

/// Returns for each box the rectangle of its caption in the image's pixels, or `None` if there is
/// no room or the box needs no caption.
pub(super) fn place_captions(image: &DrawnImage, size: Size) -> Vec<Option<Rectangle>> {
    let (frame_width, frame_height) = match size {
        Size::Small => ENLARGED_FRAME,
        Size::Large => LARGE_TILE_FRAME,
    };
    let image_width = f64::from(image.width);
    let image_height = f64::from(image.height);
    // The number of image pixels per CSS pixel, when the image is scaled to fit the frame.
    let scale = (image_width / frame_width).max(image_height / frame_height);
    let height = LINE_HEIGHT * scale;
    // In the enlarged view, the reader looks for the labels, so they may cover small boxes.
    let side_min = if size == Size::Large { SMALL_LINES * height } else { 0.0 };
    let is_small = |own: &Rectangle| own.width.min(own.height) < side_min;
    let mut taken =
        Vec::from_iter(image.boxes.iter().map(|drawn| drawn.rectangle).filter(is_small));
    let place = |drawn: &DrawnBox| {
        // A true box that was found needs no caption: its detection shows the same label.
        if drawn.kind == BoxKind::Found {
            return None;
        }
        let own = drawn.rectangle;
        let width = caption(drawn).chars().count() as f64 * CHARACTER_WIDTH * scale;
        let x = own.x.min(image_width - width).max(0.0);
        let bottom = own.y + own.height;
        let is_free = |area: &Rectangle| {
            // An area of less than a pixel is a rounding error between rectangles that touch.
            let is_apart = |other| area.intersection(other) < scale * scale;
            (0.0..=image_height - height).contains(&area.y) && taken.iter().all(is_apart)
        };
        // Try inside the top edge, above the box, below the box, and inside the bottom edge.
        let tops = [own.y, own.y - height, bottom, bottom - height];
        let area = tops.map(|y| Rectangle { x, y, width, height }).into_iter().find(is_free)?;
        taken.push(area);
        Some(area)
    };
    image.boxes.iter().map(place).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(boxes: &[[f64; 4]]) -> Vec<Option<f64>> {
        let draw = |&[x, y, width, height]: &[f64; 4]| DrawnBox {
            kind: BoxKind::Detected,
            label: "bird".into(),
            confidence: Some(0.9),
            crop: None,
            detail: None,
            rectangle: Rectangle { x, y, width, height },
        };
        let boxes = boxes.iter().map(draw).collect();
        let image = DrawnImage {
            input: Default::default(),
            width: 350,
            height: 300,
            boxes,
            undrawn: Vec::new(),
        };
        place_captions(&image, Size::Large)
            .into_iter()
            .map(|place| place.map(|area| area.y))
            .collect()
    }

    #[test]
    fn a_caption_avoids_small_boxes_and_other_captions() {
        let large = [50.0, 100.0, 200.0, 100.0];
        let small = [60.0, 102.0, 10.0, 10.0];
        assert_eq!(places(&[large]), [Some(100.0)]);
        assert_eq!(places(&[small]), [Some(86.0)]);
        assert_eq!(places(&[large, small, small]), [Some(84.0), Some(112.0), None]);
    }
}
