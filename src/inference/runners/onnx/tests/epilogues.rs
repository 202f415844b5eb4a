//! Runs graphs with fused epilogues on the CPU, through the operator that a GPU gets.

use std::slice;

use dlc_model::onnx::{self, FloatType};
use half::f16;
use ort::operator::ComputeContext;
use test_support::onnx::integers;

use super::rewrites::{Builder, TOKENS, assert_same_output, count};
use crate::gpu::epilogue::{self, Call, Implementation};

#[derive(Clone, Copy)]
struct OnCpu;

impl Implementation for OnCpu {
    const PROVIDER: &str = "CPUExecutionProvider";

    fn compute(self, call: Call, _: &ComputeContext) -> ort::Result<()> {
        // SAFETY: the operator has checked the sizes of the tensors.
        let (output, read) = unsafe {
            let output = slice::from_raw_parts_mut(call.output, call.count);
            (output, |tensor: *const f16, index| tensor.add(index).read().to_f32())
        };
        for (index, output) in output.iter_mut().enumerate() {
            let mut sum = read(call.input, index) + read(call.bias, index % call.width);
            if !call.residual.is_null() {
                sum += read(call.residual, index);
            }
            *output = f16::from_f32(match call.activation {
                0 => sum,
                1 => sum.max(0.0),
                4 => sum / (1.0 + (-call.slope * sum).exp()),
                other => unimplemented!("activation {other}"),
            });
        }
        Ok(())
    }
}

fn fuse_and_compare(original: &[u8]) -> String {
    let fused = onnx::rewrite(original, FloatType::Float16WithEpilogues).unwrap();
    assert_same_output(original, &fused, Some(epilogue::domain(OnCpu).unwrap()), 5e-3);
    String::from_utf8_lossy(&fused.file).into()
}

#[test]
#[ignore = "needs downloads"]
fn a_residual_block_keeps_its_output() {
    const SHAPE: [i64; 4] = [2, 8, 5, 1];
    let convolve = |builder: &mut Builder, input: &str| {
        let kernel = builder.random(&[8, 8, 3, 1], -0.5);
        let bias = builder.random(&[8], -0.5);
        builder.add("Conv", &[input, &kernel, &bias], &[integers("pads", &[1, 0, 1, 0])], &SHAPE)
    };
    let mut builder = Builder::new(0);
    let image = builder.reshape("x", &SHAPE);
    let first = convolve(&mut builder, &image);
    let first = builder.add("Relu", &[&first], &[], &SHAPE);
    let second = convolve(&mut builder, &first);
    let shortcut = convolve(&mut builder, &image);
    let sum = builder.add("Add", &[&second, &shortcut], &[], &SHAPE);
    let block = builder.add("Relu", &[&sum], &[], &SHAPE);
    // A summand that is broadcast is no residual.
    let third = convolve(&mut builder, &block);
    let means = builder.add("GlobalAveragePool", &[&block], &[], &[2, 8, 1, 1]);
    let output = builder.add("Add", &[&third, &means], &[], &SHAPE);
    let output = builder.reshape(&output, &TOKENS);
    let graph = fuse_and_compare(&builder.finish(&output));
    assert_eq!(["Epilogue", "Relu", "Add"].map(|kind| count(&graph, kind)), [4, 0, 1]);
}

#[test]
#[ignore = "needs downloads"]
fn a_gate_is_fused_unless_another_operator_reads_its_input() {
    for (is_shared, epilogues) in [(false, 1), (true, 0)] {
        let mut builder = Builder::new(0);
        let projected = builder.linear("x");
        let slope = builder.constant(&[], &[1.702]);
        let scaled = builder.add("Mul", &[&projected, &slope], &[], &TOKENS);
        let gate = builder.add("Sigmoid", &[&scaled], &[], &TOKENS);
        let mut output = builder.add("Mul", &[&projected, &gate], &[], &TOKENS);
        if is_shared {
            output = builder.add("Add", &[&output, &projected], &[], &TOKENS);
        }
        assert_eq!(count(&fuse_and_compare(&builder.finish(&output)), "Epilogue"), epilogues);
    }
}
