//! Tests of preprocessing: converting, resizing, cropping and normalizing an image.

use super::*;

#[test]
fn normalization_matches_the_formula_within_rounding() {
    let bytes: Vec<u8> = (0..=255).collect();
    let tensor = normalize(&bytes, &[0.485], &[0.229]);
    for (byte, element) in bytes.iter().zip(tensor) {
        let expected = (f32::from(*byte) / 255.0 - 0.485) / 0.229;
        assert!((element - expected).abs() < 1e-6, "{byte}");
    }
}

#[test]
fn image_of_the_input_size_is_not_resized() {
    let image = GrayImage::from_fn(28, 28, |x, y| Luma([(x * 9 + y) as u8]));
    let tensor = preprocess_image(&png(image.clone()), &cropped(1, 28, 28, 28)).expect("accepted");
    let expected: Vec<f32> = image.iter().map(|byte| value(*byte)).collect();
    assert_eq!(tensor, expected);
}

#[test]
fn every_pixel_format_converts_to_the_input_channels() {
    let color = |pixel| png(RgbImage::from_pixel(4, 4, Rgb(pixel)));
    assert_flat(&color([10, 20, 30]), &[10, 20, 30]);
    assert_flat(&color([200; 3]), &[200]);
    assert_flat(&png(GrayImage::from_pixel(4, 4, Luma([50]))), &[50; 3]);
    // 16-bit samples are truncated to their high byte.
    let rgb16 = image::ImageBuffer::from_pixel(4, 4, Rgb([0x12ff_u16, 0x8000, 0xfffe]));
    assert_flat(&png(rgb16), &[0x12, 0x80, 0xff]);
    let gray = image::ImageBuffer::from_pixel(4, 4, Luma([0x43ff_u16]));
    assert_flat(&png(gray.clone()), &[0x43]);
    assert_flat(&encode(&gray.into(), ImageFormat::Tiff), &[0x43]);
}

#[test]
fn transparency_gets_the_treatment_of_its_mode() {
    let on_white = Treatment::Background([255; 3]);
    for (treatment, alpha, expected) in [
        (Treatment::Convert, 0, 50),
        (Treatment::ResizeFirst, 0, 0),
        (Treatment::ResizeFirst, 51, 50),
        (on_white, 0, 255),
        (on_white, 51, 214),
    ] {
        let color = DynamicImage::from(RgbaImage::from_pixel(8, 8, Rgba([50, 50, 50, alpha])));
        let modes = Modes { rgba: treatment, ..Modes::default() };
        let input = InputSpec { modes, ..cropped(1, 4, 4, 4) };
        assert_eq!(preprocess_image(&png(color.to_luma_alpha8()), &input), Ok(vec![value(50); 16]));
        assert_eq!(preprocess_image(&png(color), &input), Ok(vec![value(expected); 16]));
    }
}

#[test]
fn resizes_the_shorter_side_and_crops_the_center() {
    // The left half is black and the right half is white, so the edge is at the center of the crop.
    let image = GrayImage::from_fn(80, 40, |x, _| Luma([if x < 40 { 0 } else { 255 }]));
    let tensor = preprocess_image(&png(image), &cropped(1, 10, 10, 20)).expect("accepted");
    for row in tensor.chunks(10) {
        assert_eq!(row[..4], [value(0); 4]);
        assert_eq!(row[6..], [value(255); 4]);
    }
}

#[test]
#[ignore = "needs downloads"]
fn any_aspect_ratio_yields_the_input_shape() {
    let input = cropped(3, 224, 224, 256);
    let tensor = preprocess_image(&jpeg(&gradient(500, 375).into()), &input).expect("accepted");
    assert_eq!(tensor.len(), input.len());
    for (width, height) in [(1, 1), (1, 16_384), (16_384, 1), (2000, 30)] {
        let tensor = preprocess_image(&png(gradient(width, height)), &input).expect("accepted");
        assert_eq!(tensor.len(), input.len(), "{width}x{height}");
    }
}

#[test]
fn size_and_crop_rounding_matches_torchvision() {
    for (size, side, expected) in [
        ((500, 375), 256, (341, 256)),
        ((375, 500), 256, (256, 341)),
        ((333, 500), 256, (256, 384)),
        ((500, 333), 256, (384, 256)),
        ((100, 100), 28, (28, 28)),
        ((1, 16_384), 256, (256, 4_194_304)),
    ] {
        let stage = Plan::new(&cropped(3, 1, 1, side), size).stages[0];
        assert_eq!((stage.columns.resized as u32, stage.rows.resized as u32), expected);
    }
    // Python: round(0.5) = 0, round(1.5) = 2, round(2.5) = 2, round(58.5) = 58.
    for (whole, expected_offset) in [(224, 0), (225, 0), (226, 1), (227, 2), (229, 2), (341, 58)] {
        let stage = Plan::new(&cropped(3, 224, 224, 224), (whole, 224)).stages[0];
        assert_eq!(stage.columns.offset, f64::from(expected_offset), "{whole}");
    }
}

#[test]
fn resizing_only_the_crop_matches_resizing_the_full_image() {
    for (width, height) in [(61, 40), (40, 61), (27, 28), (90, 33), (29, 300), (28, 28), (7, 5)] {
        let image = DynamicImage::from(textured(width, height));
        let input = cropped(3, 20, 23, 28);
        let Step { resize, window } = input.steps()[0];
        let steps = vec![Step { resize, window: None }, Step { resize: None, window }];
        let expected = preprocess_image(&png(image.clone()), &input.with_steps(steps)).unwrap();
        let tensor = preprocess_image(&png(image), &input).expect("accepted");
        assert!(max_difference(&tensor, &expected) < 1.01, "{width}x{height}");
    }
}

#[test]
#[ignore = "needs downloads"]
fn grayscale_conversion_matches_jpeg_luma() {
    let input = cropped(1, 28, 28, 28);
    // Use solid colors, because JPEG blurs chroma. The JPEG stores luma directly, whereas the PNG
    // is converted.
    for color in [[200, 30, 60], [10, 220, 90], [40, 50, 230]] {
        let image = DynamicImage::from(RgbImage::from_pixel(30, 40, Rgb(color)));
        let from_jpeg = preprocess_image(&jpeg(&image), &input).expect("accepted");
        let from_png = preprocess_image(&png(image), &input).expect("accepted");
        assert!(max_difference(&from_jpeg, &from_png) < 2.01, "{color:?}");
    }
}

#[test]
#[ignore = "needs downloads"]
fn jpeg_and_its_decoded_pixels_yield_the_same_tensor() {
    for (width, height) in [(45, 37), (64, 48), (15, 90), (301, 40)] {
        let file = jpeg(&textured(width, height).into());
        let pixels = png(decode(&file).expect("accepted"));
        for (channels, tolerance) in [(3, 1.01), (1, 3.01)] {
            let input = cropped(channels, 28, 28, 28);
            let tensor = preprocess_image(&file, &input).expect("accepted");
            let expected = preprocess_image(&pixels, &input).expect("accepted");
            let found = max_difference(&tensor, &expected);
            assert!(found < tolerance, "{width}x{height}: {found}");
        }
    }
}

/// A JPEG is decoded at a reduced scale only as far as it stays at least twice as large as the
/// resized image. Pillow calls this factor `reducing_gap`.
#[test]
#[ignore = "needs downloads"]
fn dct_scaling_respects_the_reducing_gap() {
    let image = DynamicImage::from(gradient(1200, 800));
    let file = jpeg(&image);
    let input = cropped(3, 90, 90, 100);
    let by_default = decode_for(&file, &[&input], PIXELS_MAX).expect("whole");
    assert_eq!(by_default.image.width(), 1200);
    let input = InputSpec { prefers_reduced_scale: true, ..input };
    let small = decode_for(&file, &[&input], PIXELS_MAX).expect("small");
    assert_eq!((small.image.width(), small.image.height()), (300, 200));
    let tensor = preprocess_image(&file, &input).expect("accepted");
    let whole = preprocess_image(&png(decode(&file).expect("accepted")), &input).expect("accepted");
    assert!(max_difference(&tensor, &whole) < 2.01);
    // The crop is based on the original size: 333 is not divisible by 4.
    let file = jpeg(&gradient(500, 333).into());
    let input = InputSpec { prefers_reduced_scale: true, ..cropped(3, 28, 28, 28) };
    let tensor = preprocess_image(&file, &input).expect("accepted");
    let whole = preprocess_image(&png(decode(&file).expect("accepted")), &input).expect("accepted");
    assert!(max_difference(&tensor, &whole) < 3.01);
    // A 108-megapixel phone photo. Setting the luma component's horizontal and vertical sampling
    // factors to 2 gives it 4:2:0 chroma subsampling.
    let mut flat = forge::FlatJpeg::new(12_000, 9_000, &[40, 0, 0]);
    flat.components[0].0 = 2;
    flat.components[0].1 = 2;
    assert!(preprocess_image(&flat.encode(), &input).is_ok());
}

/// The last pixel of a reduced image stands for fewer pixels than the others.
#[test]
#[ignore = "needs downloads"]
fn a_reduced_jpeg_with_odd_sides_is_not_stretched() {
    let checkers =
        RgbImage::from_fn(523, 393, |x, y| Rgb([((x / 24 + y / 24) % 2 * 255) as u8; 3]));
    for orientation in 1..=8 {
        let file = jpeg_with_orientation(&checkers.clone().into(), orientation);
        let reduced = InputSpec { prefers_reduced_scale: true, ..cropped(3, 24, 24, 24) };
        let full = InputSpec { is_full_decode: true, ..reduced.clone() };
        let reduction =
            |input| decode_for(&file, &[input], PIXELS_MAX).expect("accepted").reduction();
        assert_eq!((reduction(&reduced), reduction(&full)), (8, 1));
        let [reduced, full] = [reduced, full].map(|input| preprocess_image(&file, &input).unwrap());
        assert!(max_difference(&reduced, &full) < 20.0, "{orientation}");
    }
}

#[test]
fn every_filter_and_step_is_independent_of_the_orientation() {
    use Filter::*;
    let upright = DynamicImage::from(textured(61, 40));
    let square = Window { fill: [1.0, 2.0, 3.0], ..Window::centered(Extent::Longer(1.0)) };
    let crop = Window { position: [0.0, 0.5], ..Window::centered(Extent::Pixels([17, 20])) };
    for filter in [Nearest, Box, Linear, Cubic, Lanczos4, Area, OpencvNearest, TorchNearestExact] {
        let resize = Some(Scaling { cover: Some([23; 2]), filter, ..Scaling::default() });
        let last = Step { resize, window: Some(crop) };
        for steps in [vec![last], vec![Step { resize: None, window: Some(square) }, last]] {
            let input = cropped(3, 17, 20, 23).with_steps(steps);
            let expected = preprocess_image(&png(upright.clone()), &input).expect("accepted");
            for (orientation, inverse) in (1..=8).zip([1, 2, 3, 4, 5, 8, 7, 6]) {
                let mut stored = upright.clone();
                stored.apply_orientation(Orientation::from_exif(inverse).expect("1 to 8"));
                let file = png_with_orientation(&stored, orientation);
                let tensor = preprocess_image(&file, &input).expect("accepted");
                assert!(max_difference(&tensor, &expected) < 1.01, "{filter:?} {orientation}");
            }
        }
    }
}

/// A manifest is untrusted, and its steps can be combined in any way.
#[test]
#[ignore = "needs downloads"]
fn any_valid_steps_give_the_planned_tensor_or_an_error() {
    let mut rng = dlc_types::Rng::new(5);
    let mut pick = |count: usize| rng.below(count as u64) as usize;
    let roundings =
        [Rounding::Down, Rounding::Even, Rounding::HalfUp, Rounding::Up, Rounding::None];
    let filters = [Filter::Nearest, Filter::Box, Filter::Bicubic, Filter::Area, Filter::Lanczos4];
    let mut valid = 0;
    for _ in 0..3_000 {
        let mut step = || {
            let [to, cover, within] = [4, 2, 2]
                .map(|odds| (pick(odds) == 0).then(|| [1 + pick(20) as u32, 1 + pick(20) as u32]));
            let rounding = roundings[pick(5)];
            let scaling = Scaling {
                to,
                cover,
                within,
                rounding,
                filter: filters[pick(5)],
                ..Default::default()
            };
            let sizes = [
                Extent::Pixels([9, 14]),
                Extent::Shorter(0.3),
                Extent::Longer(1.5),
                Extent::MultipleOf(7),
            ];
            let window = Window {
                rounding: roundings[pick(5) * pick(2)],
                crop: roundings[pick(5)],
                pad: roundings[pick(5)],
                position: [0.5 * pick(3) as f64, 0.5 * pick(3) as f64],
                ..Window::centered(sizes[pick(4)])
            };
            Step {
                resize: (pick(3) > 0).then_some(scaling),
                window: (pick(3) > 0).then_some(window),
            }
        };
        let steps = vec![step(), step()];
        let (height, width) = if pick(2) == 0 { (9, 14) } else { (60, 60) };
        let input = fitted(Fit::Crop, height, width).with_steps(steps);
        let size = (1 + pick(30) as u32, 1 + pick(30) as u32);
        if input.check().is_ok() {
            valid += 1;
            match preprocess(&jpeg_with_orientation(&gradient(size.0, size.1).into(), 7), &input) {
                Ok((tensor, image)) => {
                    let planned = Plan::new(&input, image.size()).tensor_size();
                    assert_eq!((tensor.width, tensor.height), planned, "{size:?} {input:?}");
                }
                Err(ImageError::TensorTooLarge { .. }) => {}
                Err(error) => panic!("{error} for {size:?} {input:?}"),
            }
        }
    }
    assert!(valid > 300, "{valid}");
}

#[test]
#[ignore = "needs downloads"]
fn damage_outside_the_crop_is_noticed() {
    for orientation in [1, 3, 6] {
        // The crop ends at 75 % of the height.
        let whole = jpeg_with_orientation(&textured(300, 600).into(), orientation);
        let truncated = &whole[..whole.len() * 99 / 100];
        let result = preprocess_image(truncated, &cropped(3, 64, 64, 64));
        assert_eq!(result, Err(ImageError::Truncated("JPEG")));
    }
}

#[test]
#[ignore = "needs downloads"]
fn skipping_the_blocks_outside_the_crop_changes_no_pixel() {
    use jpeg_encoder::SamplingFactor::{F_1_1, F_1_2, F_2_1, F_2_2, F_4_1};
    let mut rng = dlc_types::Rng::new(7);
    for case in 0..600 {
        let [width, height] = [(); 2].map(|()| 9 + rng.below(400) as u32);
        let pixels = Vec::from_iter((0..3 * width * height).map(|_| rng.below(256) as u8));
        let mut file = Vec::new();
        let mut encoder = jpeg_encoder::Encoder::new(&mut file, 90);
        encoder.set_sampling_factor([F_1_1, F_1_2, F_2_1, F_2_2, F_4_1][case % 5]);
        encoder.set_progressive(case % 7 == 0);
        encoder.set_restart_interval([0, 0, 5][case % 3]);
        encoder.encode(&pixels, width as u16, height as u16, jpeg_encoder::ColorType::Rgb).unwrap();
        let resize = 8 + rng.below(90) as u32;
        let side = 1 + rng.below(resize.into()) as u32;
        let crop =
            InputSpec { prefers_reduced_scale: case % 2 == 0, ..cropped(3, side, side, resize) };
        // This input has the same scale, and needs every block.
        let stage = Plan::new(&crop, (width, height)).stages[0];
        let [height, width] = [stage.rows, stage.columns].map(|axis| axis.resized as u32);
        let whole = InputSpec { height, width, ..crop.clone() };
        let views = prepare_all(&file, &[&crop, &whole]).unwrap();
        assert!(prepare(&file, &crop).unwrap() == *views[0], "case {case}");
    }
}

#[test]
#[ignore = "needs downloads"]
fn a_view_survives_the_messages_of_the_sandbox() {
    let color = DynamicImage::from(textured(300, 200));
    let translucent = RgbaImage::from_fn(90, 120, |x, y| Rgba([x as u8, y as u8, 9, 2 * x as u8]));
    let files = [
        jpeg(&color),
        jpeg_with_orientation(&color, 6),
        jpeg(&color.to_luma8().into()),
        png(color.to_rgb16()),
        png(DynamicImage::from(translucent.clone()).to_luma_alpha8()),
        png(translucent),
        png(image::ImageBuffer::from_pixel(4, 4, Luma([40_950u16]))),
    ];
    for (index, file) in files.iter().enumerate() {
        let fitted = [Fit::Letterbox, Fit::Variable].map(|fit| fitted(fit, 16, 20));
        for input in [cropped(3, 24, 20, 32), cropped(1, 24, 20, 32)].into_iter().chain(fitted) {
            let request =
                [&isolated::header(&isolated::Request::View(input.clone())), &file[..]].concat();
            let response = isolated::serve_request(&request).expect("decoded");
            let direct = prepare(file, &input).expect("decoded");
            let request = [&isolated::header(&isolated::Request::Pixels), &file[..]].concat();
            let pixels =
                isolated::parse_pixels(isolated::serve_request(&request).expect("decoded"));
            let view = |image: DecodedImage| image.view(image.geometry(), &input);
            assert_eq!(pixels.map(view), crate::decode(&file[..]).ok().map(view), "file {index}");
            assert_eq!(isolated::parse_view(&response, &input), Some(direct), "file {index}");
            assert_eq!(isolated::parse_view(&response[..response.len() - 1], &input), None);
        }
    }
}

#[test]
#[ignore = "needs downloads"]
fn a_view_of_a_region_equals_cropping_first() {
    let stored = DynamicImage::from(textured(61, 50));
    let inputs =
        [cropped(3, 12, 16, 18), fitted(Fit::Letterbox, 16, 20), fitted(Fit::Variable, 40, 64)];
    // The second orientation undoes the first.
    for (orientation, inverse) in (1..=8).zip([1, 2, 3, 4, 5, 8, 7, 6]) {
        let file = jpeg_with_orientation(&stored, orientation);
        let upright = decode(&file).expect("accepted");
        let image = crate::decode(&file).expect("accepted");
        let whole = image.geometry();
        let inner = Geometry { left: 3, top: 11, width: 37, height: 22 };
        let corner = Geometry { left: whole.width - 1, top: whole.height - 2, width: 1, height: 2 };
        for region in [whole, inner, corner] {
            let mut crop = upright.crop_imm(region.left, region.top, region.width, region.height);
            crop.apply_orientation(Orientation::from_exif(inverse).expect("1 to 8"));
            let crop = png_with_orientation(&crop, orientation);
            for input in &inputs {
                let expected =
                    View { geometry: region, ..prepare(&crop, input).expect("accepted") };
                assert_eq!(image.view(region, input), Ok(expected), "{orientation} {input:?}");
            }
        }
    }
}

#[test]
fn a_region_must_be_within_the_upright_image() {
    let image = crate::decode(&png_with_orientation(&textured(20, 10).into(), 6)).unwrap();
    for [left, top, width, height] in
        [[0, 0, 20, 10], [1, 0, 10, 20], [2, 2, 0, 5], [0, u32::MAX, 1, 2]]
    {
        let view = image.view(Geometry { left, top, width, height }, &cropped(3, 4, 4, 4));
        assert_eq!(view, Err(ImageError::InvalidRegion));
    }
}

#[test]
#[ignore = "needs downloads"]
fn a_letterbox_centers_the_whole_upright_image_on_gray() {
    // Stored as 40 x 20, and shown as 20 x 40.
    let file = jpeg_with_orientation(&RgbImage::from_pixel(40, 20, Rgb([255; 3])).into(), 6);
    let (tensor, geometry) = preprocess(&file, &fitted(Fit::Letterbox, 8, 9)).expect("decoded");
    assert_eq!((geometry.size(), tensor.height, tensor.width), ((20, 40), 8, 9));
    let row = [114, 114, 255, 255, 255, 255, 114, 114, 114].map(value);
    assert_eq!(tensor.values, row.repeat(3 * 8));
}

#[test]
fn a_variable_input_has_the_size_of_transformers() {
    let detr = fitted(Fit::Variable, 800, 1333);
    let yolos = InputSpec { multiple_of: Some(16), ..detr.clone() };
    for (input, image, expected) in [
        (&detr, (640, 480), (1066, 800)),
        (&detr, (427, 640), (800, 1199)),
        (&detr, (900, 400), (1333, 592)),
        (&detr, (60_000, 1), (1333, 1)),
        (&yolos, (640, 480), (1056, 800)),
        (&yolos, (1, 60_000), (16, 1328)),
    ] {
        assert_eq!(Plan::new(input, image).tensor_size(), expected, "{image:?}");
    }
    let (tensor, _) = preprocess(&png(gradient(30, 60)), &fitted(Fit::Variable, 8, 12)).unwrap();
    assert_eq!((tensor.width, tensor.height, tensor.values.len()), (6, 12, 3 * 6 * 12));
}

#[test]
#[ignore = "needs downloads"]
fn by_default_only_a_jpeg_above_the_limit_of_pixels_is_reduced() {
    let reduction = |side, input: &InputSpec| {
        let file = forge::FlatJpeg::new(side, side, &[40]).encode();
        decode_for(&file, &[input], PIXELS_MAX).map(|image| image.reduction())
    };
    let input = cropped(3, 24, 24, 24);
    assert_eq!([4_000, 9_000].map(|side| reduction(side, &input)), [Ok(1), Ok(2)]);
    let never = InputSpec { is_full_decode: true, ..input };
    assert!(matches!(reduction(9_000, &never), Err(ImageError::TooLarge { .. })));
}
