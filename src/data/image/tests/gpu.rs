//! Which files a GPU gets, and whether the plan of its resize gives the CPU's pixels.

use test_support::forge::FlatJpeg;

use super::*;

/// Does what `resize.cu` in `dlc_runners` does. Addresses are offsets in `memory` or in `taps`.
fn run_kernel(pass: AxisPass, taps: &[i32], memory: &mut [u8]) {
    let [width, height] = pass.size;
    let offset = |strides: [i64; 3], at: [i64; 3]| (0..3).map(|n| strides[n] * at[n]).sum::<i64>();
    for index in 0..3 * width * height {
        let at = [index % width, index / width % height, index / width / height];
        let entry = |row: i64| {
            let index = pass.taps as i64 / 4 + row * pass.size[pass.axis] + at[pass.axis];
            i64::from(taps[index as usize])
        };
        let mut sum = 1 << 21;
        for tap in 0..entry(1) {
            let mut source = at;
            source[pass.axis] = entry(0) + tap;
            let address = pass.source as i64 + offset(pass.source_strides, source);
            sum += entry(2 + tap) * i64::from(memory[address as usize]);
        }
        let address = pass.target as i64 + offset(pass.target_strides, at);
        memory[address as usize] = (sum >> 22).clamp(0, 255) as u8;
    }
}

fn resize_like_a_gpu(file: &[u8], input: &InputSpec) -> Vec<u8> {
    let plan = ResizePlan::new(BaselineJpeg::parse(file).unwrap(), input).unwrap();
    let mut memory = crate::decode(file).unwrap().image.into_rgb8().into_raw();
    let scratch = memory.len();
    let planes = scratch + plan.scratch_bytes();
    memory.resize(planes + input.len(), 0);
    let buffers =
        ResizeBuffers { decoded: 0, taps: 0, scratch: scratch as u64, planes: planes as u64 };
    for pass in plan.passes(buffers) {
        run_kernel(pass, &plan.taps, &mut memory);
    }
    memory.split_off(planes)
}

#[test]
#[ignore = "needs downloads"]
fn the_plan_gives_the_pixels_of_the_cpu_for_each_orientation() {
    let inputs = [
        cropped(3, 30, 40, 48),
        cropped(3, 64, 64, 64),
        InputSpec { is_bgr: true, ..cropped(3, 96, 96, 100) },
        InputSpec { resize: Some(Resize::Exact([24, 56])), ..cropped(3, 24, 56, 0) },
    ];
    let mut rng = dlc_types::Rng::new(5);
    for (orientation, input) in (1..=8).flat_map(|one| inputs.iter().map(move |two| (one, two))) {
        let long_side = 64 + rng.below(200) as u32;
        let file = jpeg_with_orientation(&textured(long_side, 64).into(), orientation);
        let view = prepare(&file, input).unwrap();
        let expected = normalization(input).levels(&[view.image]);
        let actual = resize_like_a_gpu(&file, input);
        // The CPU's weights have fewer digits.
        let differences = Vec::from_iter(actual.iter().zip(expected).map(|(a, b)| a.abs_diff(b)));
        let changed = differences.iter().filter(|difference| **difference > 0).count();
        assert!(differences.iter().all(|difference| *difference <= 1), "{orientation} {input:?}");
        assert!(changed <= input.len() / 20, "{changed} with {orientation} {input:?}");
        assert_eq!(leave_encoded(file, input).unwrap().geometry, view.geometry);
    }
}

#[test]
fn only_a_complete_and_usual_baseline_jpeg_stays_encoded() {
    let stays = |file: &[u8]| leave_encoded(file.into(), &cropped(3, 32, 32, 32)).is_ok();
    let color = || FlatJpeg::new(80, 64, &[0; 3]);
    let file = color().encode();
    assert!(stays(&file));
    assert!(stays(&[&file[..], b"a video follows"].concat()));
    assert!(stays(&FlatJpeg::new(80, 64, &[0]).encode()));
    assert!((0..file.len()).all(|end| !stays(&file[..end])));
    for (name, other) in [
        ("progressive", FlatJpeg { progressive: true, ..color() }),
        ("a scan per color", FlatJpeg { separate_scans: true, ..color() }),
        ("RGB", FlatJpeg { adobe: Some(0), ..color() }),
        ("CMYK", FlatJpeg::new(80, 64, &[0; 4])),
        ("small", FlatJpeg::new(80, 56, &[0; 3])),
        ("huge", FlatJpeg::new(16_392, 64, &[0; 3])),
    ] {
        assert!(!stays(&other.encode()), "{name}");
    }
    assert!(!stays(&png(gradient(80, 64))));
}

#[test]
fn the_cpu_keeps_the_inputs_that_the_kernel_cannot_compute() {
    let file = FlatJpeg::new(80, 64, &[0; 3]).encode();
    for input in
        [cropped(1, 32, 32, 32), fitted(Fit::Letterbox, 32, 32), fitted(Fit::Variable, 32, 32)]
    {
        assert_eq!(leave_encoded(file.clone(), &input), Err(file.clone()), "{input:?}");
    }
}
