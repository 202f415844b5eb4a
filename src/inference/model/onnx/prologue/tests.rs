use test_support::onnx::{file, floats, graph, integer, integers, message, node, value, weights};

use super::OwnNormalization::{Centers, PerImage, Scales, Spreads, Unclear};
use super::PixelRange::{Bytes, Symmetric, Unit};
use super::*;
use crate::onnx::describe;

/// Traces a graph whose `lines` have the form `OUTPUTS = OPERATOR INPUTS ATTRIBUTE=VALUE`. An input
/// such as `1,2` or `0.5` is a constant. The image is `x`, and a layer reads `y`.
fn trace(lines: &[&str]) -> Prologue {
    trace_with(lines, Vec::new())
}

/// Like [`trace`], for a graph that has further `constants`.
fn trace_with(lines: &[&str], mut constants: Vec<Vec<u8>>) -> Prologue {
    let mut nodes = Vec::new();
    for line in lines {
        let (outputs, call) = line.split_once(" = ").unwrap();
        let mut words = call.split(' ');
        let operator = words.next().unwrap();
        let (attributes, inputs): (Vec<_>, Vec<_>) = words.partition(|word| word.contains('='));
        constants.extend(inputs.iter().filter_map(|input| constant(input)));
        let attributes = Vec::from_iter(attributes.into_iter().map(attribute));
        nodes.push(node(operator, &inputs, &Vec::from_iter(outputs.split(' ')), &attributes));
    }
    nodes.push(node("Conv", &["y", "w"], &["z"], &[]));
    let input = value("x", 1, &[-1, 3, -1, -1]);
    let file = file(graph(&nodes, &constants, &[input], &[value("z", 1, &[-1, 2])]));
    describe(&file).unwrap().prologue
}

fn parse<T: std::str::FromStr>(list: &str) -> Option<Vec<T>> {
    list.split(',').map(|entry| entry.parse().ok()).collect()
}

fn constant(text: &str) -> Option<Vec<u8>> {
    let shape = if text.contains(',') { vec![text.split(',').count() as i64] } else { vec![] };
    match parse::<i64>(text) {
        Some(values) => {
            Some(weights(text, 7, &shape, values.iter().flat_map(|v| v.to_le_bytes()).collect()))
        }
        None => Some(floats(text, &shape, &parse(text)?)),
    }
}

fn attribute(text: &str) -> Vec<u8> {
    let (name, content) = text.split_once('=').unwrap();
    match parse::<i64>(content).as_deref() {
        Some([only]) => integer(name, *only),
        Some(list) => integers(name, list),
        None => message([(1, name.into()), (4, content.into())]),
    }
}

#[test]
fn the_arithmetic_before_the_first_layer_implies_a_range() {
    let per_channel = [
        "r g b = Split x axis=1",
        "r2 = Sub r 123.7",
        "g2 = Sub g 116.8",
        "b2 = Sub b 103.9",
        "y = Concat r2 g2 b2 axis=1",
    ];
    for (lines, expected) in [
        (&["y = Div x 255.0"][..], Some(Scales(Bytes))),
        (&["a = Mul 0.0078 x", "y = Add a -1.0"], Some(Centers(Bytes))),
        (&["c = Constant value_ints=120,110,100", "y = Sub x c"], Some(Centers(Bytes))),
        (&per_channel, Some(Centers(Bytes))),
        (&["a = Sub x 0.485,0.456,0.406", "y = Div a 0.229"], Some(Centers(Unit))),
        (&["a = Mul x 255.0", "y = Sub a 123.0"], Some(Centers(Unit))),
        (&["a = Mul x 2.0", "y = Sub a 1.0"], Some(Centers(Unit))),
        (&["y = BatchNormalization x s b 0.45 0.05"], Some(Centers(Unit))),
        (&["a = Add x 1.0", "y = Div a 2.0"], Some(Centers(Symmetric))),
        (&["m = ReduceMean x", "y = Sub x m"], Some(PerImage)),
        (&["p = Reshape x s", "m = ReduceMean p", "y = Sub p m"], None),
        (&["c = DequantizeLinear 250 0.5 10", "y = Sub x c"], Some(Centers(Bytes))),
        (&["y = Div x 0.229,0.224,0.225"], Some(Spreads)),
        (&["c = Reciprocal 255.0", "d = Expand c s", "y = Mul x d"], Some(Scales(Bytes))),
        (&["y = Add x 3.0"], Some(Unclear)),
        (&["y = Mul x 5.0"], None),
        (&["y = BatchNormalization x s b 0.2 1.3"], None),
        (&["a = Mul x 0.458,0.448,0.45", "y = Add a -0.03,-0.088,-0.188"], None),
        (&["a = Gather x 0 axis=1", "y = Sub a 0.5"], None),
        (&["a = AveragePool x", "y = Sub a 0.485,0.456,0.406"], Some(Centers(Unit))),
        (&["a = Div x 255.0", "b = MaxPool a", "y = Sub b 0.5"], Some(Centers(Bytes))),
        (&["a = MaxPool x", "b = Resize a", "y = Sub b 0.5"], Some(Centers(Unit))),
        (&["a = AveragePool x", "b = Flatten a", "y = Sub b 0.5"], None),
        (&["a = Relu x", "y = Div a 255.0"], None),
    ] {
        assert_eq!(trace(lines).normalization, expected, "{lines:?}");
    }
}

#[test]
fn a_constant_with_a_value_per_pixel_counts_as_its_averages() {
    let image = |line: &str, shape: &[i64], value: &dyn Fn(usize) -> f32| {
        let values = Vec::from_iter((0..shape.iter().product::<i64>() as usize).map(value));
        let prologue = trace_with(&[line], vec![floats("c", shape, &values)]);
        (prologue.normalization, prologue.has_bgr_mean)
    };
    let planes = [1, 3, 20, 20];
    let ripple = |index: usize| (index % 7) as f32 - 3.0;
    let blue_first = |index: usize| [104.0, 117.0, 123.0][index / 400] + ripple(index);
    assert_eq!(image("y = Sub x c", &planes, &blue_first), (Some(Centers(Bytes)), true));
    let interleaved = |index: usize| [-0.406, -0.456, -0.485][index % 3];
    assert_eq!(image("y = Add x c", &[20, 20, 3], &interleaved), (Some(Centers(Unit)), true));
    assert_eq!(image("y = Div x c", &[20, 20], &|_| 255.0), (Some(Scales(Bytes)), false));
    assert_eq!(image("y = Add x c", &planes, &ripple), (None, false), "learned weights");
    let mask = |index: usize| f32::from(index % 400 < 8);
    assert_eq!(image("y = Mul x c", &planes, &mask), (None, false));
}

#[test]
fn the_mean_and_the_flips_show_the_order_of_the_channels() {
    let order = |lines: &[&str]| {
        let prologue = trace(lines);
        (prologue.flips_channels, prologue.has_bgr_mean)
    };
    assert_eq!(order(&["y = Sub x 104.0,117.0,123.0"]), (false, true));
    assert_eq!(order(&["y = Sub x 123.0,117.0,104.0"]), (false, false));
    assert_eq!(order(&["a = Gather x 2,1,0 axis=1", "y = Sub a 0.485,0.456,0.406"]), (true, true));
    assert_eq!(order(&["a = Slice x -1 -9 1 -1", "y = Sub a 104.0,117.0,123.0"]), (true, false));
}

#[test]
fn a_resize_or_a_crop_counts_only_if_it_precedes_every_layer() {
    let geometry = |lines: &[&str]| {
        let prologue = trace(lines);
        (prologue.resize.map(|resize| (resize.size, resize.filter)), prologue.crops)
    };
    let resize = ["s = Shape x", "t = Concat s 40,50 axis=0", "a = Resize x _ _ t mode=linear"];
    let linear = Some((Some([40, 50]), Some(Filter::Linear)));
    assert_eq!(geometry(&[&resize[..], &["y = Identity a"]].concat()), (linear, false));
    assert_eq!(geometry(&[&resize[..], &["y = Slice a 4,4 36,36 2,3"]].concat()), (linear, true));
    assert_eq!(geometry(&[&resize[..], &["y = Identity a", "b = Conv x"]].concat()), (None, false));
    let nearest = Some((Some([40, 50]), None));
    let channels_last = ["a = Transpose x perm=0,2,3,1", "y = Resize a _ _ 1,40,50,3"];
    assert_eq!(geometry(&channels_last), (nearest, false));
    let after_crop = ["a = Slice x start end -1", "y = Resize a _ _ 1,3,40,50 mode=linear"];
    assert_eq!(geometry(&after_crop), (nearest, true));
    assert_eq!(geometry(&["y = Resize x _ 1.0,1.0,0.5,0.5"]), (Some((None, None)), false));
    assert_eq!(geometry(&["y = Slice x 0,0 99,99 2,3 2,2"]), (None, false));
    let circular_padding = ["a = Slice x -1 99 3", "b = Slice x 0 1 3", "y = Concat a x b axis=3"];
    assert_eq!(geometry(&circular_padding), (None, false));
    assert_eq!(geometry(&["a = Conv x", "y = Resize a _ _ 1,3,40,50"]), (None, false));
}
