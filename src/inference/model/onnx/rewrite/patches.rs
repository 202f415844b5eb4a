//! Turns the convolution that cuts an image into patches into a matrix product. cuDNN is slow with
//! only three channels, and a graph without a convolution never loads cuDNN's kernels for them.

use super::constant::Constant;
use super::graph::{Graph, Size};
use super::operator::Operator;

/// Turns `[batch, channels, rows, height, columns, width]` into patches in the order of a kernel.
const PATCHES_FIRST: [u64; 6] = [0, 2, 4, 1, 3, 5];
/// The most channels of an image. Deeper layers gain nothing.
const CHANNELS_MAX: usize = 4;

pub(super) fn flatten(graph: &mut Graph) {
    for convolution in graph.all("Conv") {
        flatten_one(graph, &convolution);
    }
}

fn flatten_one(graph: &mut Graph, convolution: &Operator) -> Option<()> {
    let kernel = graph.weights(convolution.input(1))?.clone();
    let [length, channels @ ..=CHANNELS_MAX, height, width] = kernel.shape[..] else { return None };
    let [_, _, Size::Known(image_height), Size::Known(image_width)] =
        graph.shape(convolution.input(0))?
    else {
        return None;
    };
    let (image_height, image_width) = (*image_height as usize, *image_width as usize);
    let all_are = |name, expected| Some(convolution.integers(name)?.iter().all(|n| *n == expected));
    let covers_image_once = convolution.integers("strides")? == [height as u64, width as u64]
        && image_height.is_multiple_of(height)
        && image_width.is_multiple_of(width)
        && all_are("pads", 0).unwrap_or(true)
        && all_are("dilations", 1).unwrap_or(true)
        && convolution.integer("group").unwrap_or(1) == 1;
    if !covers_image_once {
        return None;
    }

    let rows = image_height / height;
    let columns = image_width / width;
    let patch_values = channels * height * width;
    let matrix = graph.add_constant(Constant { shape: vec![length, patch_values], ..kernel });
    let [grid, ordered, patches, tokens, token_grid] = [(); 5].map(|()| graph.new_name());
    let mut reshape = |input: &str, after_batch: &[usize], output: &str| {
        let sizes = std::iter::once(-1).chain(after_batch.iter().map(|size| *size as i64));
        let shape = graph.add_constant(Constant::integers(&Vec::from_iter(sizes)));
        Operator::new("Reshape", &[input, &shape], output)
    };
    let mut product = Operator::new("Gemm", &[&patches, &matrix], &tokens);
    product.inputs.extend(convolution.inputs.get(2).cloned());
    let operators = [
        reshape(convolution.input(0), &[channels, rows, height, columns, width], &grid),
        Operator::transposition(&grid, &PATCHES_FIRST, &ordered),
        reshape(&ordered, &[patch_values], &patches),
        product.with_integer("transB", 1),
        reshape(&tokens, &[rows, columns, length], &token_grid),
        Operator::transposition(&token_grid, &Operator::CHANNELS_FIRST, convolution.output()),
    ];
    graph.replace(convolution.output(), operators);
    Some(())
}
