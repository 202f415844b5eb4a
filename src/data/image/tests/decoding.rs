//! Tests of decoding: each format, its orientation, and damaged files.

use super::*;

/// Regression test for a file found by the fuzzer.
#[test]
fn decoder_panic_becomes_an_error() {
    let bytes = include_bytes!("../../../../data/fixtures/decoder_panics.jpg");
    for input in [cropped(1, 28, 28, 28), cropped(3, 224, 224, 256)] {
        assert!(preprocess_image(bytes, &input).is_err());
    }
}

#[test]
#[ignore = "needs downloads"]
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

#[test]
#[ignore = "needs downloads"]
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
        // If the image is stored sideways, its axes are resized in the other order. The pixels are
        // rounded after each axis, so a value may differ by 1.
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
#[ignore = "needs downloads"]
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
#[ignore = "needs downloads"]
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
#[ignore = "needs downloads"]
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
#[ignore = "needs downloads"]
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
#[ignore = "needs downloads"]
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
        // Insert the chunk before the final IEND chunk, which has 12 bytes.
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
    // The last 12 bytes are the IEND chunk, which follows the checksum of the previous chunk.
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
#[ignore = "needs downloads"]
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
    // A real TGA file with one pixel has the same first four bytes as the cursor, and is decoded.
    assert_flat(b"\0\0\x02\0\0\0\0\0\0\0\0\0\x01\0\x01\0\x20\0\x03\x02\x01\0", &[1, 2, 3]);
}

/// The first page of each fixture is red above blue, in six tiles or three strips.
#[test]
#[ignore = "needs downloads"]
fn a_jpeg_compressed_tiff_gives_its_only_page() {
    let mut rgb = include_bytes!("../../../../data/fixtures/jpeg_rgb.tif").to_vec();
    assert_eq!(decode(&rgb).err(), Some(ImageError::SeveralPages));
    // The first directory begins with the number of its entries, and ends with a link to the next.
    let directory = usize::from(rgb[4]);
    let link = directory + 2 + 12 * usize::from(rgb[directory]);
    rgb[link..link + 4].fill(0);
    let files: [&[u8]; 3] = [
        include_bytes!("../../../../data/fixtures/jpeg_tiled.tif"),
        &rgb,
        include_bytes!("../../../../data/fixtures/jpeg_ycbcr.tif"),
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

/// Encodes a gray 16-bit TIFF with one directory for each of the `pages`, which have a side and a
/// `NewSubfileType`.
fn tiff_of(pages: &[(u32, u32)], sample: u16, max_sample_value: Option<u16>) -> Vec<u8> {
    use tiff::tags::Tag;
    let mut file = Cursor::new(Vec::new());
    let mut encoder = tiff::encoder::TiffEncoder::new(&mut file).unwrap();
    for &(side, flags) in pages {
        let mut page = encoder.new_image::<tiff::encoder::colortype::Gray16>(side, side).unwrap();
        page.encoder().write_tag(Tag::NewSubfileType, flags).unwrap();
        if let Some(value) = max_sample_value {
            page.encoder().write_tag(Tag::MaxSampleValue, value).unwrap();
        }
        page.write_data(&vec![sample; (side * side) as usize]).unwrap();
    }
    file.into_inner()
}

#[test]
fn a_drawing_in_the_alpha_channel_is_never_seen_as_one_color() {
    let error_of = |pixels: [[u8; 4]; 2], is_gray: bool, modes: Modes| {
        let colors = image::RgbaImage::from_fn(2, 2, |x, _| pixels[x as usize].into());
        let mut image = image::DynamicImage::from(colors);
        if is_gray {
            image = image.into_luma_alpha8().into();
        }
        let mut file = std::io::Cursor::new(Vec::new());
        image.write_to(&mut file, image::ImageFormat::Png).unwrap();
        crate::prepare(file.get_ref(), &InputSpec { modes, ..cropped(3, 2, 2, 2) }).err()
    };
    let black = [[0, 0, 0, 0], [0, 0, 0, 255]];
    let red = [[200, 0, 0, 0], [200, 0, 0, 255]];
    for is_gray in [false, true] {
        for drawing in [black, red] {
            assert_eq!(error_of(drawing, is_gray, Modes::default()), Some(ImageError::OnlyAlpha));
            assert_eq!(error_of(drawing, is_gray, Modes::ON_WHITE), None);
        }
        for visible in [[[9, 9, 9, 128]; 2], [black[0], red[1]]] {
            assert_eq!(error_of(visible, is_gray, Modes::default()), None);
        }
    }
    let resize_first = Modes { rgba: Treatment::ResizeFirst, ..Modes::default() };
    assert_eq!(error_of(black, false, resize_first), Some(ImageError::OnlyAlpha));
    assert_eq!(error_of(red, false, resize_first), None);
}

#[test]
fn a_sixteen_bit_image_is_black_only_if_its_file_says_so() {
    let png_of = |sample: u16, bits: Option<u8>| {
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, 1, 1);
        encoder.set_depth(png::BitDepth::Sixteen);
        let mut writer = encoder.write_header().unwrap();
        if let Some(bits) = bits {
            writer.write_chunk(png::chunk::sBIT, &[bits]).unwrap();
        }
        writer.write_image_data(&sample.to_be_bytes()).unwrap();
        writer.finish().unwrap();
        file
    };
    for (sample, bits, expected) in [
        (4_095, None, Err(ImageError::UnusedBits)),
        (4_096, None, Ok(16)),
        (0, None, Ok(0)),
        (4_095, Some(12), Ok(255)),
        (8_195, Some(14), Ok(128)),
        (4_095, Some(16), Ok(15)),
        // These have their 12 bits at the high end.
        (0xfff0, Some(12), Ok(255)),
        (0x0ff0, Some(12), Ok(15)),
        (0x0ff1, Some(12), Ok(15)),
    ] {
        let white = bits.map(|bits| u16::MAX >> (16 - bits));
        for file in [png_of(sample, bits), tiff_of(&[(1, 0)], sample, white)] {
            let level = decode(&file).map(|image| image.as_bytes()[0]);
            assert_eq!(level, expected, "{sample} in {bits:?} bits");
        }
    }
    assert_eq!(decode(b"P5 1 1 4095\n\x0f\xff").unwrap().as_bytes(), [255]);
}

#[test]
fn further_pages_are_refused_but_not_thumbnails_or_levels() {
    let error = |pages: &[(u32, u32)]| decode(&tiff_of(pages, 50_000, None)).err();
    for pages in [&[(9, 0), (9, 0)][..], &[(9, 0), (7, 0)], &[(9, 2), (4, 1), (4, 2)]] {
        assert_eq!(error(pages), Some(ImageError::SeveralPages), "{pages:?}");
    }
    for pages in [&[(9, 0), (7, 1)][..], &[(9, 0), (9, 4)], &[(9, 0), (5, 0), (3, 0)]] {
        assert_eq!(error(pages), None, "{pages:?}");
    }
}
