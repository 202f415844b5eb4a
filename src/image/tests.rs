//! Tests of image decoding, resizing, cropping and normalization.

use std::io::Cursor;

use image::codecs::jpeg::JpegEncoder;
use image::metadata::Orientation;
use image::{DynamicImage, GrayImage, ImageFormat, Luma, Rgb, RgbImage, Rgba, RgbaImage};
use test_support::forge;

use crate::decode::decode_for;
use crate::limits::PIXELS_MAX;
use crate::raw::extract_preview;
use crate::*;

fn decode(file: &[u8]) -> Result<DynamicImage, ImageError> {
    let DecodedImage { mut image, orientation, .. } = crate::decode(file)?;
    image.apply_orientation(orientation);
    Ok(image)
}

fn cropped(channels: u32, height: u32, width: u32, resize: u32) -> InputSpec {
    let resize = Some(Resize::Shorter(resize));
    InputSpec { channels, height, width, resize, ..InputSpec::default() }
}

fn fitted(fit: Fit, height: u32, width: u32) -> InputSpec {
    InputSpec { channels: 3, height, width, fit, ..InputSpec::default() }
}

fn normalization(input: &InputSpec) -> Normalization {
    let channels = input.channels as usize;
    Normalization::new(input, &vec![0.5; channels], &vec![0.25; channels])
}

fn preprocess(file: &[u8], input: &InputSpec) -> Result<(InputTensor, Geometry), ImageError> {
    let View { image, geometry, .. } = prepare(file, input)?;
    Ok((normalization(input).tensor(&image), geometry))
}

fn preprocess_image(file: &[u8], input: &InputSpec) -> Result<Vec<f32>, ImageError> {
    preprocess(file, input).map(|(tensor, _)| tensor.values)
}

fn encode(image: &DynamicImage, format: ImageFormat) -> Vec<u8> {
    let mut bytes = Cursor::new(Vec::new());
    image.write_to(&mut bytes, format).expect("encoded");
    bytes.into_inner()
}

fn png(image: impl Into<DynamicImage>) -> Vec<u8> {
    encode(&image.into(), ImageFormat::Png)
}

fn gradient(width: u32, height: u32) -> RgbImage {
    RgbImage::from_fn(width, height, |x, y| {
        Rgb([(x * 255 / width) as u8, (y * 255 / height) as u8, 90])
    })
}

/// Returns the tensor element to which `normalization` maps an 8-bit level.
fn value(byte: u8) -> f32 {
    f32::from(byte) * (1.0 / (255.0 * 0.25)) - 0.5 / 0.25
}

/// Normalizes interleaved 8-bit pixels into one plane per element of `mean`.
fn normalize(pixels: &[u8], mean: &[f32], std: &[f32]) -> Vec<f32> {
    let channels = mean.len() as u32;
    let samples = Samples::Pixels(channels as u8);
    let layout = Layout::new(1, pixels.len() as u32 / channels, samples);
    Normalization::new(&InputSpec::default(), mean, std)
        .batch(&[InputImage { layout, bytes: pixels.into() }])
}

/// Regression test for a file found by the fuzzer.
#[test]
fn decoder_panic_becomes_an_error() {
    let bytes = include_bytes!("../../data/fixtures/decoder_panics.jpg");
    for input in [cropped(1, 28, 28, 28), cropped(3, 224, 224, 256)] {
        assert!(preprocess_image(bytes, &input).is_err());
    }
}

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

/// Asserts that a solid-color image yields `values`, one per input channel.
#[track_caller]
fn assert_flat(file: &[u8], values: &[u8]) {
    let tensor = preprocess_image(file, &cropped(values.len() as u32, 4, 4, 4));
    let planes = values.iter().flat_map(|byte| [value(*byte); 16]);
    assert_eq!(tensor, Ok(planes.collect()));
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
fn truncated_files_are_rejected() {
    let input = cropped(3, 64, 64, 64);
    let jpeg = jpeg(&gradient(200, 150).into());
    assert!(preprocess_image(&jpeg, &input).is_ok());
    for length in (2..jpeg.len()).step_by(7) {
        assert!(preprocess_image(&jpeg[..length], &input).is_err(), "{length} bytes of JPEG");
    }
    let half = preprocess_image(&jpeg[..jpeg.len() / 2], &input).expect_err("truncated");
    assert_eq!(half, ImageError::Truncated("JPEG"));
    let png = png(gradient(200, 150));
    let half = preprocess_image(&png[..png.len() / 2], &input).expect_err("truncated");
    assert_eq!(half, ImageError::Truncated("PNG"));
}

/// An asymmetric image with fine and coarse detail.
fn textured(width: u32, height: u32) -> RgbImage {
    let mut rng = dlc_protocol::types::Rng::new(11);
    RgbImage::from_fn(width, height, |x, y| {
        let grain = rng.below(60) as u32;
        let value = |base: u32| ((base + grain) % 256) as u8;
        Rgb([value(x * 2), value(y * 3), value(x + y)])
    })
}

fn jpeg(image: &DynamicImage) -> Vec<u8> {
    let mut bytes = Vec::new();
    let encoder = JpegEncoder::new_with_quality(&mut bytes, 95);
    image.write_with_encoder(encoder).expect("encoded");
    bytes
}

fn png_with_orientation(image: &DynamicImage, orientation: u8) -> Vec<u8> {
    let mut bytes = png(image.clone());
    // The signature and the `IHDR` chunk take the first 33 bytes.
    bytes.splice(33..33, forge::chunk(b"eXIf", &forge::exif(orientation)));
    bytes
}

fn jpeg_with_orientation(image: &DynamicImage, orientation: u8) -> Vec<u8> {
    let mut bytes = jpeg(image);
    let body = [b"Exif\0\0", &forge::exif(orientation)[..]].concat();
    bytes.splice(2..2, forge::segment(0xe1, &body));
    bytes
}

/// Returns the maximum difference between two input tensors, in 8-bit levels.
fn max_difference(left: &[f32], right: &[f32]) -> f32 {
    assert_eq!(left.len(), right.len());
    let differences = left.iter().zip(right).map(|(left, right)| (left - right).abs());
    differences.fold(0.0, f32::max) * 0.25 * 255.0
}

#[test]
fn all_eight_orientations_are_applied() {
    let upright = DynamicImage::from(textured(61, 40));
    // `inverse[n - 1]` is the orientation that undoes orientation n.
    let inverse = [1, 2, 3, 4, 5, 8, 7, 6];
    let input = cropped(3, 17, 24, 28);
    let expected = preprocess_image(&png(upright.clone()), &input).expect("accepted");
    for (orientation, inverse) in (1..=8).zip(inverse) {
        let mut stored = upright.clone();
        stored.apply_orientation(Orientation::from_exif(inverse).expect("1 to 8"));
        let file = png_with_orientation(&stored, orientation);
        assert_eq!(decode(&file), Ok(upright.clone()), "{orientation}");
        let tensor = preprocess_image(&file, &input).expect("accepted");
        // The two resize passes run in the opposite order, and each one rounds.
        assert!(max_difference(&tensor, &expected) < 1.01, "{orientation}");
        let mut rotated = decode(&jpeg(&stored)).expect("accepted");
        rotated.apply_orientation(Orientation::from_exif(orientation).expect("1 to 8"));
        assert_eq!(
            decode(&jpeg_with_orientation(&stored, orientation)),
            Ok(rotated),
            "{orientation}"
        );
    }
    // An invalid orientation is ignored.
    assert_eq!(decode(&png_with_orientation(&upright, 9)), Ok(upright));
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
fn grayscale_jpegs_work_with_one_and_three_channels() {
    let image = DynamicImage::from(DynamicImage::from(textured(28, 28)).into_luma8());
    let file = jpeg(&image);
    let pixels = decode(&file).expect("accepted");
    assert_eq!(pixels.color(), image::ColorType::L8);
    let expected: Vec<f32> = pixels.as_bytes().iter().map(|byte| value(*byte)).collect();
    assert_eq!(preprocess_image(&file, &cropped(1, 28, 28, 28)), Ok(expected.clone()));
    let planes = preprocess_image(&file, &cropped(3, 28, 28, 28)).expect("accepted");
    assert!(planes.chunks(784).all(|plane| plane == expected));
}

#[test]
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
fn palettes_are_expanded_and_animations_use_the_first_frame() {
    let palette = [
        forge::png_header(4, 4, 8, 3, false),
        forge::chunk(b"PLTE", &[1, 2, 3, 70, 80, 90]),
        forge::chunk(b"tRNS", &[0, 255]),
        forge::chunk(b"IDAT", &forge::deflate(&[0, 1, 1, 1, 1].repeat(4))),
    ];
    assert_flat(&forge::png(&palette), &[70, 80, 90]);
    // The frame control chunk of an animated PNG, with a width and a height of 4.
    let mut control = [0; 26];
    control[7] = 4;
    control[11] = 4;
    let later = forge::deflate(&[0, 200, 200, 200, 200].repeat(4));
    let animation = [
        forge::png_header(4, 4, 8, 0, false),
        forge::chunk(b"acTL", &[0, 0, 0, 1, 0, 0, 0, 0]),
        forge::chunk(b"IDAT", &forge::deflate(&[0, 9, 9, 9, 9].repeat(4))),
        forge::chunk(b"fcTL", &control),
        forge::chunk(b"fdAT", &[&[0, 0, 0, 1], &later[..]].concat()),
    ];
    assert_flat(&forge::png(&animation), &[9]);
}

#[test]
fn four_component_jpegs_decode_as_adobe_inverted_cmyk() {
    let flat = |values: &[i8], adobe| {
        let file = forge::FlatJpeg { adobe, ..forge::FlatJpeg::new(24, 16, values) };
        decode(&file.encode()).expect("accepted").into_rgb8()
    };
    // Values are stored inverted: cyan 168 lets 168 / 255 of the red light through, and
    // black 178 lets 178 / 255 of that through.
    let cmyk = flat(&[40, 0, -40, 50], Some(0));
    assert_eq!(cmyk.get_pixel(5, 5), &Rgb([117, 89, 61]));
    let ycck = flat(&[0, 0, 0, 50], Some(2));
    assert_eq!(ycck.get_pixel(5, 5), &Rgb([89, 89, 89]));
    // Three components that are RGB, not YCbCr.
    let rgb = flat(&[40, 0, -40], Some(0));
    assert_eq!(rgb.get_pixel(5, 5), &Rgb([168, 128, 88]));
}

#[test]
fn progressive_and_subsampled_jpegs_work_with_one_and_three_channels() {
    for (progressive, sampling) in [
        (false, (1, 1)),
        (true, (1, 1)),
        (false, (2, 2)),
        (true, (2, 2)),
        (true, (2, 1)),
        (false, (1, 2)),
        (true, (1, 2)),
    ] {
        let mut flat = forge::FlatJpeg::new(45, 37, &[40, 0, 0]);
        flat.progressive = progressive;
        (flat.components[0].0, flat.components[0].1) = sampling;
        let file = flat.encode();
        for channels in [1, 3] {
            let tensor = preprocess_image(&file, &cropped(channels, 28, 28, 28)).expect("accepted");
            let is_uniform = tensor.iter().all(|element| *element == value(168));
            assert!(is_uniform, "{progressive} {sampling:?} {channels}");
        }
    }
}

#[test]
fn corrupt_jpeg_is_rejected_instead_of_padded() {
    let mut file = jpeg(&textured(120, 90).into());
    let middle = file.len() / 2;
    // Overwrite part of the scan with a marker that must not occur there.
    file[middle..middle + 4].copy_from_slice(&[0xff, 0xc4, 0x00, 0x02]);
    let error = decode(&file).expect_err("corrupt").to_string();
    assert!(error.contains("JPEG"), "{error}");
}

#[test]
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

#[test]
fn webp_round_trips() {
    let image = textured(31, 17);
    let mut file = Vec::new();
    let encoder = image_webp::WebPEncoder::new(&mut file);
    let encoded = encoder.encode(&image, 31, 17, image_webp::ColorType::Rgb8);
    encoded.expect("in memory");
    assert_eq!(decode(&file).expect("decoded").to_rgb8(), image);
    let truncated = decode(&file[..file.len() / 2]).expect_err("truncated");
    assert!(truncated.to_string().contains("WebP"), "{truncated}");
}

#[test]
fn gif_bmp_tiff_pnm_and_tga_round_trip() {
    let image = DynamicImage::from(RgbImage::from_fn(31, 17, |x, y| {
        Rgb([(x / 8 * 60) as u8, (y / 6 * 90) as u8, 200])
    }));
    for format in
        [ImageFormat::Gif, ImageFormat::Bmp, ImageFormat::Tiff, ImageFormat::Pnm, ImageFormat::Tga]
    {
        let decoded = decode(&encode(&image, format)).expect("accepted").into_rgb8();
        assert_eq!(decoded, image.to_rgb8(), "{format:?}");
    }
}

/// Phones and editors write JPEG files that deviate from the standard.
#[test]
fn nonconforming_jpegs_decode_like_conforming_ones() {
    let plain = jpeg(&textured(64, 48).into());
    let expected = decode(&plain).expect("accepted");
    let tables = plain.windows(2).position(|pair| pair == b"\xff\xdb").expect("tables");
    let mut stray = plain.clone();
    stray.splice(tables..tables, *b"\0\xe1\0\x06AAAA");
    let mut without_end_marker = plain[..plain.len() - 2].to_vec();
    without_end_marker.extend(b"\0\0\x01\x0a\x0e\0\0\0Image_UTC_Data, and more of the phone");
    let longer = [&plain[..], b"\r\n\r\n"].concat();
    for (name, file) in [("stray", stray), ("no end", without_end_marker), ("longer", longer)] {
        assert_eq!(decode(&file).as_ref(), Ok(&expected), "{name}");
    }
    // One scan per component, with either luma or chroma at the highest resolution.
    for sampling in [[(2, 2), (1, 1), (1, 1)], [(1, 1), (2, 2), (2, 2)]] {
        let mut flat = forge::FlatJpeg::new(45, 37, &[40, 0, -40]);
        flat.separate_scans = true;
        for (component, (horizontal, vertical)) in flat.components.iter_mut().zip(sampling) {
            component.0 = horizontal;
            component.1 = vertical;
        }
        let image = decode(&flat.encode()).expect("accepted").into_rgb8();
        let ordinary = forge::FlatJpeg::new(45, 37, &[40, 0, -40]).encode();
        assert_eq!(image, decode(&ordinary).expect("accepted").into_rgb8(), "{sampling:?}");
    }
}

#[test]
fn dct_scaling_respects_the_reducing_gap() {
    let image = DynamicImage::from(gradient(1200, 800));
    let file = jpeg(&image);
    let input = cropped(3, 90, 90, 100);
    let small = decode_for(&file, &[&input], PIXELS_MAX).expect("small");
    assert_eq!((small.image.width(), small.image.height()), (300, 200));
    let tensor = preprocess_image(&file, &input).expect("accepted");
    let whole = preprocess_image(&png(decode(&file).expect("accepted")), &input).expect("accepted");
    assert!(max_difference(&tensor, &whole) < 2.01);
    // The crop is based on the original size: 333 is not divisible by 4.
    let file = jpeg(&gradient(500, 333).into());
    let input = cropped(3, 28, 28, 28);
    let tensor = preprocess_image(&file, &input).expect("accepted");
    let whole = preprocess_image(&png(decode(&file).expect("accepted")), &input).expect("accepted");
    assert!(max_difference(&tensor, &whole) < 3.01);
    // A 108-megapixel phone photo.
    let mut flat = forge::FlatJpeg::new(12_000, 9_000, &[40, 0, 0]);
    flat.components[0].0 = 2;
    flat.components[0].1 = 2;
    assert!(preprocess_image(&flat.encode(), &input).is_ok());
}

/// The last pixel of a reduced image stands for fewer pixels than the others.
#[test]
fn a_reduced_jpeg_with_odd_sides_is_not_stretched() {
    let checkers =
        RgbImage::from_fn(523, 393, |x, y| Rgb([((x / 24 + y / 24) % 2 * 255) as u8; 3]));
    for orientation in 1..=8 {
        let file = jpeg_with_orientation(&checkers.clone().into(), orientation);
        let reduced = cropped(3, 24, 24, 24);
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
fn any_valid_steps_give_the_planned_tensor_or_an_error() {
    let mut rng = dlc_protocol::types::Rng::new(5);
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
fn rows_below_the_crop_are_not_decoded() {
    for (orientation, filter) in
        [(1, Filter::Bilinear), (1, Filter::Lanczos), (6, Filter::Bilinear)]
    {
        // The crop ends at 75 % of the height.
        let whole = jpeg_with_orientation(&textured(300, 600).into(), orientation);
        let truncated = &whole[..whole.len() * 85 / 100];
        assert_eq!(decode(truncated), Err(ImageError::Truncated("JPEG")));
        let mut input = cropped(3, 64, 64, 64);
        input.filter = filter;
        assert_eq!(preprocess_image(truncated, &input), preprocess_image(&whole, &input));
    }
}

#[test]
fn orientation_is_found_in_every_metadata_location() {
    let stored = DynamicImage::from(textured(20, 12));
    let rotated = stored.rotate90();
    // The orientation as a 32-bit LONG instead of a SHORT.
    let mut long = forge::exif(6);
    long[12..22].copy_from_slice(b"\0\x04\0\0\0\x01\0\0\0\x06");
    let digits = |block: &[u8]| block.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let block = [b"Exif\0\0", &forge::exif(6)[..]].concat();
    let text = format!("\nexif\n {}\n{}\n", block.len(), digits(&block));
    let plain = [b"Raw profile type exif\0", text.as_bytes()].concat();
    let compressed = [b"Raw profile type APP1\0\0", &forge::deflate(text.as_bytes())[..]].concat();
    let utf8 = [b"Raw profile type exif\0\0\0\0\0", text.as_bytes()].concat();
    for (kind, body) in [(b"eXIf", long), (b"tEXt", plain), (b"zTXt", compressed), (b"iTXt", utf8)]
    {
        let mut file = png(stored.clone());
        let end = file.len() - 12;
        file.splice(end..end, forge::chunk(kind, &body));
        assert_eq!(decode(&file), Ok(rotated.clone()), "{kind:?}");
    }
    // The first of two EXIF segments takes precedence.
    let mut file = jpeg_with_orientation(&stored, 1);
    let body = [b"Exif\0\0", &forge::exif(6)[..]].concat();
    file.splice(2..2, forge::segment(0xe1, &body));
    let expected = decode(&jpeg(&stored)).expect("accepted").rotate90();
    assert_eq!(decode(&file), Ok(expected));
}

#[test]
fn png_without_iend_or_with_bad_checksums_is_accepted() {
    let image = DynamicImage::from(textured(20, 12));
    let file = png(image.clone());
    let without_end = &file[..file.len() - 12];
    assert_eq!(decode(without_end), Ok(image.clone()));
    let mut wrong = file.clone();
    let checksum = file.len() - 13;
    wrong[checksum] ^= 1;
    assert_eq!(decode(&wrong), Ok(image));
}

#[test]
fn png_with_a_damaged_pixel_is_rejected() {
    // One gray pixel of level 7, in a zlib stream without compression.
    let stream = *b"\x78\x01\x01\x02\0\xfd\xff\0\x07\0\x09\0\x08";
    let start = [&b"\x89PNG\r\n\x1a\n"[..], &forge::png_header(1, 1, 8, 0, false)].concat();
    let file = |pixels: &[u8]| [&start, pixels, &forge::chunk(b"IEND", &[])].concat();
    let mut chunk = forge::chunk(b"IDAT", &stream);
    assert_eq!(decode(&file(&chunk)).expect("intact").as_bytes(), [7]);
    // Change the pixel without updating either checksum.
    chunk[16] = 8;
    assert!(matches!(decode(&file(&chunk)), Err(ImageError::Corrupt { .. })));

    let mut sloppy = stream;
    sloppy[12] = 0;
    let decoded = decode(&file(&forge::chunk(b"IDAT", &sloppy)));
    assert_eq!(decoded.expect("only its Adler-32 is wrong").as_bytes(), [7]);
}

#[test]
fn raw_files_use_their_largest_preview() {
    let small = textured(16, 8);
    let large = DynamicImage::from(textured(64, 40));
    let expected = decode(&jpeg(&large)).expect("accepted").rotate90();
    let pixels = vec![0xff; 1000];
    let contents = [&jpeg(&small.into())[..], &jpeg(&large), &pixels].concat();
    let tiff = [&forge::exif(6)[..], &contents].concat();
    let olympus = [b"MMOR", &tiff[4..]].concat();
    let canon = [b"\0\0\0\x18ftypcrx \0\0\0\x01", &tiff[..]].concat();
    for file in [tiff, olympus, canon] {
        assert_eq!(decode(&file), Ok(expected.clone()));
    }
}

#[test]
fn every_kind_of_pnm_is_decoded() {
    let white: [&[u8]; 7] = [
        b"P1 1 1 0",
        b"P2\n# a comment that is longer than the examined bytes\n1 1\n15\n15\n",
        b"P3 1 1 255 255 255 255",
        b"P4\n1 1\n\0",
        b"P5 1 1 4095\n\x0f\xff",
        b"P6\n1 1\n255\n\xff\xff\xff",
        b"P7\nWIDTH 1\nHEIGHT 1\nDEPTH 1\nMAXVAL 255\nTUPLTYPE GRAYSCALE\nENDHDR\n\xff",
    ];
    white.iter().for_each(|file| assert_flat(file, &[255]));
}

#[test]
fn other_files_are_not_taken_for_pnm_or_tga() {
    // A Windows cursor file (.cur) begins like a TGA file.
    let cursor = b"\0\0\x02\0\x01\0\x20\x20\0\0\0\0\x10\0\xa8\x10\x18\0\x16\0";
    for file in [&b"P1 is the first priority"[..], b"P3,P4\n1,2", b"P7 notes", &[0; 64], cursor] {
        assert_eq!(Format::detect(file), Err(ImageError::NotAnImage), "{file:?}");
    }
    assert_flat(b"\0\0\x02\0\0\0\0\0\0\0\0\0\x01\0\x01\0\x20\0\x03\x02\x01\0", &[1, 2, 3]);
}

/// The first page of each fixture is red above blue, in six tiles or three strips.
#[test]
fn a_jpeg_compressed_tiff_gives_its_first_page() {
    let files: [&[u8]; 3] = [
        include_bytes!("../../data/fixtures/jpeg_tiled.tif"),
        include_bytes!("../../data/fixtures/jpeg_rgb.tif"),
        include_bytes!("../../data/fixtures/jpeg_ycbcr.tif"),
    ];
    for file in files {
        assert_eq!(extract_preview(file), None);
        let image = decode(file).expect("accepted").into_rgb8();
        assert_eq!(image.dimensions(), (24, 40));
        for (row, expected) in [(0, [200, 0, 0]), (39, [0, 0, 200])] {
            let pixel = image.get_pixel(23, row).0;
            assert!((0..3).all(|index| pixel[index].abs_diff(expected[index]) < 8), "{pixel:?}");
        }
    }
}

#[test]
fn sixteen_bit_images_that_use_twelve_bits_are_recognized() {
    let input = cropped(1, 4, 4, 4);
    let is_twelve_bit = |file: Vec<u8>| {
        prepare(&file, &input).expect("accepted").warning == Some(Warning::TwelveBit)
    };
    for (brightest, expected) in [(4_095u16, true), (4_096, false)] {
        let pixel = |x, y| Rgba([9, 9, if (x, y) == (3, 3) { brightest } else { 9 }, u16::MAX]);
        let image = DynamicImage::from(image::ImageBuffer::from_fn(4, 4, pixel));
        for format in [ImageFormat::Png, ImageFormat::Tiff] {
            assert_eq!(is_twelve_bit(encode(&image, format)), expected, "{format:?}");
        }
    }
    assert!(!is_twelve_bit(png(GrayImage::new(4, 4))));
}

#[test]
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
        png(image::ImageBuffer::from_pixel(4, 4, Luma([4_095u16]))),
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
