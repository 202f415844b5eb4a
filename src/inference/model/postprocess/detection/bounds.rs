//! Arithmetic on axis-aligned boxes, which are `[x0, y0, x1, y1]`.

use dlc_image::Geometry;

/// Converts a box from its center and size to `[left, top, right, bottom]`.
pub(super) fn from_center([x, y, width, height]: [f32; 4]) -> [f32; 4] {
    [x - width / 2.0, y - height / 2.0, x + width / 2.0, y + height / 2.0]
}

/// Returns the intersection over union of two boxes, or NaN if both are empty.
pub(crate) fn iou(a: [f32; 4], b: [f32; 4]) -> f32 {
    let intersection = intersection(a, b);
    intersection / (area(a) + area(b) - intersection)
}

pub(super) fn area([x0, y0, x1, y1]: [f32; 4]) -> f32 {
    (x1 - x0).max(0.0) * (y1 - y0).max(0.0)
}

/// Returns the area that two boxes share.
pub(super) fn intersection(a: [f32; 4], b: [f32; 4]) -> f32 {
    area([a[0].max(b[0]), a[1].max(b[1]), a[2].min(b[2]), a[3].min(b[3])])
}

/// Returns the smallest box that contains both boxes.
pub(super) fn enclose(a: [f32; 4], b: [f32; 4]) -> [f32; 4] {
    [a[0].min(b[0]), a[1].min(b[1]), a[2].max(b[2]), a[3].max(b[3])]
}

pub(super) fn clip([x0, y0, x1, y1]: [f32; 4], image: Geometry) -> [f32; 4] {
    let clip_x = |x: f32| x.clamp(image.left as f32, image.left as f32 + image.width as f32);
    let clip_y = |y: f32| y.clamp(image.top as f32, image.top as f32 + image.height as f32);
    [clip_x(x0), clip_y(y0), clip_x(x1), clip_y(y1)]
}
