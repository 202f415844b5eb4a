//! The planner's decisions, as tables.

use dlc_types::model::precision::Precision::{Full, Half};

use super::*;

const AVX2: Hardware =
    Hardware { gpu_multiprocessors: None, bfloat16: Bfloat16Support::None, forces_bfloat16: false };
const AMX: Hardware = Hardware { bfloat16: Bfloat16Support::Matrix, ..AVX2 };
const FORCED: Hardware = Hardware { forces_bfloat16: true, ..AVX2 };
const H200: Hardware = Hardware { gpu_multiprocessors: Some(132), ..AMX };
const T4: Hardware = Hardware { gpu_multiprocessors: Some(40), ..AVX2 };

const fn onnx(megabytes: u64, side: usize) -> Workload {
    let weights_bytes = megabytes * 1_000_000;
    Workload { architecture: Architecture::Onnx, weights_bytes, pixels: side * side }
}

const VIT: Workload = onnx(346, 224);
const BUILT_IN: Workload = Workload { architecture: Architecture::Resnet50, ..onnx(102, 224) };

#[test]
#[cfg(target_arch = "x86_64")]
fn the_candidates_follow_from_the_hardware_the_model_and_the_precision() {
    let describe = |(execution, obstacle): &Proposal| {
        let Execution { processor, arithmetic, graph, .. } = execution;
        match obstacle {
            Some(obstacle) => format!("not {arithmetic}: {obstacle:?}"),
            None => format!("{processor:?} {arithmetic} {graph:?}"),
        }
    };
    let table: [(Hardware, Workload, Precision, &[&str]); 10] = [
        (AVX2, VIT, Full, &[]),
        (AMX, VIT, Full, &[]),
        (AVX2, VIT, Half, &["not bfloat16: NoInstructions"]),
        (AMX, VIT, Half, &["Cpu bfloat16 Original"]),
        (FORCED, VIT, Half, &["not bfloat16: NoAvx512"]),
        (FORCED, BUILT_IN, Half, &["Cpu bfloat16 Original"]),
        (H200, VIT, Full, &["Gpu float32 Rewritten", "Gpu float32 Original"]),
        (
            H200,
            VIT,
            Half,
            &["Gpu float16 Rewritten", "Gpu float32 Rewritten", "Gpu float32 Original"],
        ),
        (H200, BUILT_IN, Full, &["Gpu float32 Original"]),
        (H200, BUILT_IN, Half, &["Gpu float16 Original", "Gpu float32 Original"]),
    ];
    for (row, (hardware, workload, precision, expected)) in table.into_iter().enumerate() {
        let proposals = plan(hardware, workload, precision);
        assert_eq!(Vec::from_iter(proposals.iter().map(describe)), expected, "row {row}");
    }
}

#[test]
fn a_batch_shrinks_with_the_work_per_image_and_with_the_gpu() {
    for (model, workload, expected) in [
        ("a tiny model", onnx(0, 8), [256, 256]),
        ("ResNet-50", onnx(102, 224), [256, 256]),
        ("ViT-B/16", VIT, [256, 128]),
        ("CLIP ViT-L/14", onnx(1_216, 224), [128, 32]),
        ("SigLIP so400m", onnx(1_713, 384), [32, 8]),
        ("YOLO11n", onnx(11, 640), [16, 16]),
        ("the largest model and input", onnx(16_000, 4_096), [1, 1]),
    ] {
        let sizes = [H200, T4].map(|gpu| plan(gpu, workload, Full)[0].0.batch_size.unwrap());
        assert_eq!(sizes, expected, "{model}");
    }
}
