//! Tiny detectors that find the red rectangle in a gray image, so that their boxes show whether
//! resizing, padding and rotation were undone.

use image::{Rgb, RgbImage};

use crate::onnx::{file, floats, graph, integer, integers, node, value, weights, with_metadata};

/// The files that belong beside [`detr`]: their names and contents.
pub const DETR_FILES: [(&str, &str); 2] = [
    ("config.json", r#"{"model_type": "detr", "id2label": {"0": "ball", "1": "brick"}}"#),
    ("preprocessor_config.json", r#"{"size": {"shortest_edge": 160, "longest_edge": 240}}"#),
];

/// Draws a gray image with a red rectangle, which has the corners `[x0, y0, x1, y1]`.
pub fn red_rectangle(width: u32, height: u32, [x0, y0, x1, y1]: [u32; 4]) -> RgbImage {
    let is_inside = |x, y| (x0..x1).contains(&x) && (y0..y1).contains(&y);
    RgbImage::from_fn(width, height, |x, y| {
        Rgb(if is_inside(x, y) { [255, 0, 0] } else { [120; 3] })
    })
}

/// A YOLOv8 model with an input of 160 x 160 pixels. It reports the rectangle as a `brick` with the
/// confidence 0.9, and once more with 0.8. An image without a rectangle has no box.
pub fn yolov8() -> Vec<u8> {
    let mut nodes = find_rectangle(false);
    nodes.extend([
        node("MatMul", &["found", "anchors"], &["flat"], &[]),
        node("Reshape", &["flat", "shape"], &["output0"], &[]),
    ]);
    // For each value of `found`, its weight in the six rows of the two anchors.
    let mut anchors = [[[0.0; 2]; 6]; 5];
    (0..4).for_each(|value| anchors[value][value] = [1.0; 2]);
    anchors[4][5] = [0.9, 0.8];
    let anchors = floats("anchors", &[5, 12], anchors.as_flattened().as_flattened());
    let constants = [constants(), vec![anchors, int64s("shape", &[-1, 6, 2])]].concat();
    let input = value("images", 1, &[-1, 3, 160, 160]);
    let file = file(graph(&nodes, &constants, &[input], &[value("output0", 1, &[-1, 6, 2])]));
    let names = "{0: 'ball', 1: 'brick'}";
    with_metadata(file, &[("task", "detect"), ("imgsz", "[160, 160]"), ("names", names)])
}

/// A DETR model for inputs of any size, with the `pixel_mask` that optimum exports. It reports the
/// rectangle as a `brick` with the confidence 0.909. It needs [`DETR_FILES`].
pub fn detr() -> Vec<u8> {
    let mut nodes = find_rectangle(true);
    nodes.extend([
        node("Unsqueeze", &["found", "second"], &["query"], &[]),
        node("MatMul", &["query", "to_box"], &["pred_boxes"], &[]),
        node("MatMul", &["query", "to_logits"], &["logits"], &[]),
    ]);
    let mut to_box = [[0.0; 4]; 5];
    (0..4).for_each(|value| to_box[value][value] = 1.0);
    let mut to_logits = [[0.0; 3]; 5];
    to_logits[4][1] = 3.0;
    let mut constants = constants();
    constants.extend([
        floats("to_box", &[5, 4], to_box.as_flattened()),
        floats("to_logits", &[5, 3], to_logits.as_flattened()),
    ]);
    let inputs = [value("images", 1, &[-1, 3, -1, -1]), value("pixel_mask", 7, &[-1, 64, 64])];
    let outputs = [value("logits", 1, &[-1, 1, 3]), value("pred_boxes", 1, &[-1, 1, 4])];
    file(graph(&nodes, &constants, &inputs, &outputs))
}

fn int64s(name: &str, values: &[i64]) -> Vec<u8> {
    let bytes = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    weights(name, 7, &[values.len() as i64], bytes)
}

fn constants() -> Vec<Vec<u8>> {
    vec![
        floats("red_minus_green", &[1, 3, 1, 1], &[1.0, -1.0, 0.0]),
        floats("half", &[], &[0.5]),
        floats("one", &[], &[1.0]),
        int64s("second", &[1]),
    ]
}

/// Returns the ONNX nodes that compute the tensor `found` of shape `[images, 5]`: the rectangle's
/// center and size, and 1 if there is a rectangle. Coordinates range from 0 to 1 if `is_relative`,
/// and are in pixels otherwise.
fn find_rectangle(is_relative: bool) -> Vec<Vec<u8>> {
    let to_float = [integer("to", 1)];
    let mut nodes = vec![
        node("Conv", &["images", "red_minus_green"], &["redness"], &[]),
        node("GlobalMaxPool", &["redness"], &["reddest"], &[]),
        node("Mul", &["reddest", "half"], &["middle"], &[]),
        node("Max", &["middle", "half"], &["limit"], &[]),
        node("Greater", &["redness", "limit"], &["is_red"], &[]),
        node("Cast", &["is_red"], &["mask"], &to_float),
    ];
    for (axis, across) in [("x", 2), ("y", 3)] {
        let names = ["line", "side", "index", "start", "radius", "center", "length", "extent"];
        let [line, side, index, start, radius, center, length, extent] =
            &names.map(|name| format!("{axis}_{name}"));
        let unit = if is_relative { extent } else { "one" };
        let project = [integers("axes", &[1, across]), integer("keepdims", 0)];
        nodes.extend([
            node("ReduceMax", &["mask"], &[line], &project),
            node("ReduceL1", &[line], &[side], &[integers("axes", &[1])]),
            node("ArgMax", &[line], &[index], &[integer("axis", 1)]),
            node("Cast", &[index], &[start], &to_float),
            node("Mul", &[side, "half"], &[radius], &[]),
            node("Add", &[start, radius], &[center], &[]),
            node("Shape", &[line], &[length], &[integer("start", 1)]),
            node("Cast", &[length], &[extent], &to_float),
            node("Div", &[center, unit], &[axis], &[]),
            node("Div", &[side, unit], &[&format!("{axis}_size")], &[]),
        ]);
    }
    nodes.push(node("Min", &["x_side", "one"], &["exists"], &[]));
    let found = ["x", "y", "x_size", "y_size", "exists"];
    nodes.push(node("Concat", &found, &["found"], &[integer("axis", 1)]));
    nodes
}
