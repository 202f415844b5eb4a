//! Reads a photo's embedded XMP, IPTC and EXIF metadata, and replaces the XMP segment of a JPEG.
//!
//! References: Adobe, "XMP Specification Part 3: Storage in Files", 2020; IPTC, "Information
//! Interchange Model" (IIM), version 4.2.

use std::ops::Range;

use dlc_model::preprocess::{jpeg_end, jpeg_segments, tiff_value};

use crate::xmp::{self, XmpError};

/// The signature at the start of an XMP segment.
const XMP_SIGNATURE: &[u8] = b"http://ns.adobe.com/xap/1.0/\0";
/// The maximum payload of a JPEG segment.
const SEGMENT_BYTES_MAX: usize = 65_533;
/// The start-of-scan marker, which precedes the compressed image data.
const START_OF_SCAN: u8 = 0xda;
/// The markers of application segments, which hold metadata.
const APP1: u8 = 0xe1;
const APP2: u8 = 0xe2;
const APP11: u8 = 0xeb;
const APP13: u8 = 0xed;
/// A legacy metadata field: its IPTC dataset number or EXIF tag, the equivalent XMP property, and
/// that property's RDF array type (empty for a simple value).
type LegacyField = (u32, &'static str, &'static str);
/// The IPTC and EXIF fields that are carried over into XMP, keywords first. Programs ignore them
/// when the XMP property exists.
#[rustfmt::skip]
pub(crate) const LEGACY_FIELDS: [LegacyField; 10] = [
    (IPTC_KEYWORDS, "dc:subject", "Bag"),
    (5, "dc:title", "Alt"),
    (120, "dc:description", "Alt"),
    (80, "dc:creator", "Seq"),
    (116, "dc:rights", "Alt"),
    (105, "photoshop:Headline", ""),
    (90, "photoshop:City", ""),
    (95, "photoshop:State", ""),
    (101, "photoshop:Country", ""),
    (EXIF_RATING, "xmp:Rating", ""),
];
const IPTC_KEYWORDS: u32 = 25;
/// EXIF tags that Windows writes: `Rating` and `XPKeywords`.
const EXIF_RATING: u32 = 0x4746;
const EXIF_XP_KEYWORDS: u32 = 0x9c9e;
/// The EXIF tags `ImageDescription`, `UserComment`, `Artist` and `Copyright`, each with the
/// equivalent IPTC dataset number.
const EXIF_TEXT_TAGS: [(u32, u32); 4] = [(0x10e, 120), (0x9286, 120), (0x13b, 80), (0x8298, 116)];
/// The TIFF tags that hold XMP and IPTC data.
const XMP_TAG: u32 = 700;
const IPTC_TAG: u32 = 33_723;

/// Why a photo's embedded metadata cannot be read or replaced.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// The embedded packet cannot be decoded.
    #[error(transparent)]
    Xmp(#[from] XmpError),
    /// The JPEG segments do not lead to image data.
    #[error("the JPEG file is corrupt")]
    Corrupt,
    /// A segment holds XMP without the standard signature.
    #[error("the photo has metadata in a format that `dlc` does not support")]
    UnsignedXmp,
    /// The packet would exceed a JPEG segment.
    #[error("the photo has no space for more keywords")]
    PacketTooLarge,
    /// The photo has Content Credentials.
    #[error("the photo has a C2PA signature, which any change would invalidate")]
    Signed,
    /// The change would move an appended image.
    #[error("the file contains a second image, which cameras could no longer locate")]
    SecondImage,
}

/// Returns `jpeg` with its XMP segment replaced, or removed for `None`. All other bytes are kept.
///
/// # Errors
///
/// Fails if the file is corrupt, the packet does not fit in a segment, or the change would break a
/// C2PA signature or the offset of a second image.
pub(crate) fn replace_xmp(jpeg: &[u8], xmp: Option<&str>) -> Result<Vec<u8>, MetadataError> {
    let headers = header_segments(jpeg)?;
    let find_segment = |marker, start: &[u8]| {
        let mut headers = headers.iter().filter(|it| it.0 == marker);
        headers.find(|it| jpeg[it.1.clone()].starts_with(start))
    };
    // Include the four bytes of marker and length.
    let old = find_segment(APP1, XMP_SIGNATURE).map(|it| it.1.start - 4..it.1.end);
    let range = old.unwrap_or_else(|| {
        let first = headers.iter().take_while(|it| matches!(it.0, 0xe0 | APP1));
        let at = first.last().map_or(2, |it| it.1.end);
        at..at
    });
    let mpf_offset = find_segment(APP2, b"MPF\0").map(|it| it.1.start);
    let remainder = &jpeg[jpeg_end(jpeg)..];
    let new = match xmp {
        Some(xmp) => [XMP_SIGNATURE, xmp.as_bytes()].concat(),
        None => Vec::new(),
    };
    if new.len() > SEGMENT_BYTES_MAX {
        return Err(MetadataError::PacketTooLarge);
    }
    if headers
        .iter()
        .any(|it| it.0 == APP11 && jpeg[it.1.clone()].windows(4).any(|it| it == b"c2pa"))
    {
        return Err(MetadataError::Signed);
    }
    // Multi-Picture Format offsets are relative to the MPF segment, so resizing a later segment
    // breaks them. Without that segment, we cannot tell where an appended image's offset is stored.
    if mpf_offset.map_or(remainder.starts_with(b"\xff\xd8"), |it| it < range.start) {
        return Err(MetadataError::SecondImage);
    }
    let length = (new.len() as u16 + 2).to_be_bytes();
    let head = [0xff, APP1, length[0], length[1]];
    let head = if xmp.is_some() { &head[..] } else { &[] };
    Ok([&jpeg[..range.start], head, &new, &jpeg[range.end..]].concat())
}

/// Returns the XMP packet embedded in a photo of any format, if it has one.
///
/// # Errors
///
/// Fails if a JPEG is corrupt, or the packet has an unsupported encoding or location.
pub(crate) fn read_xmp(photo: &[u8]) -> Result<Option<String>, MetadataError> {
    let data = if is_jpeg(photo) {
        let payloads = segment_payloads(photo, APP1)?;
        let data = payloads.iter().find_map(|part| part.strip_prefix(XMP_SIGNATURE));
        // Lenient readers accept XMP without the signature, and a new packet would hide it.
        if data.is_none() && payloads.iter().any(|part| contains_rdf(part)) {
            return Err(MetadataError::UnsignedXmp);
        }
        data
    } else {
        tiff_value(photo, XMP_TAG).or_else(|| largest_packet(photo))
    };
    let text = data.map(|data| Ok(xmp::decode(data)?.0));
    text.transpose()
}

/// Like [`read_xmp`], but also accepts a packet without the standard signature, as some old
/// programs wrote it. Such a packet can be copied to a sidecar, but not replaced in the photo.
///
/// # Errors
///
/// Fails like [`read_xmp`], unless exactly one segment holds RDF and its packet is complete.
pub(crate) fn read_xmp_leniently(photo: &[u8]) -> Result<Option<String>, MetadataError> {
    let strict = read_xmp(photo);
    if !matches!(strict, Err(MetadataError::UnsignedXmp)) {
        return strict;
    }
    let mut payloads = segment_payloads(photo, APP1)?;
    payloads.retain(|part| contains_rdf(part));
    if let [payload] = payloads[..]
        && let Some(packet) = largest_packet(payload)
    {
        return Ok(Some(xmp::decode(packet)?.0));
    }
    strict
}

fn contains_rdf(payload: &[u8]) -> bool {
    find(payload, b"rdf-syntax-ns").is_some()
}

/// Returns the marker and payload range of each JPEG segment before the first scan.
///
/// # Errors
///
/// Fails if no scan is found, because the list may then be incomplete.
fn header_segments(jpeg: &[u8]) -> Result<Vec<(u8, Range<usize>)>, MetadataError> {
    let mut all: Vec<_> = jpeg_segments(jpeg).collect();
    let scan = all.iter().position(|it| it.0 == START_OF_SCAN);
    all.truncate(scan.ok_or(MetadataError::Corrupt)?);
    Ok(all)
}

/// Returns the payloads of the header segments with this marker.
fn segment_payloads(jpeg: &[u8], marker: u8) -> Result<Vec<&[u8]>, MetadataError> {
    let headers = header_segments(jpeg)?.into_iter();
    let matching = headers.filter(|it| it.0 == marker);
    Ok(matching.map(|it| &jpeg[it.1]).collect())
}

/// Returns the parts of a JPEG file that are not metadata. Other formats are returned whole.
pub(crate) fn image_data(photo: &[u8]) -> Vec<&[u8]> {
    let Ok(headers) = header_segments(photo) else {
        return vec![photo];
    };
    let end = headers.last().map_or(0, |it| it.1.end);
    let tables = headers.into_iter().filter(|it| it.0 < 0xe0);
    let tables = tables.map(|it| &photo[it.1]);
    tables.chain([&photo[end..]]).collect()
}

/// Whether the bytes start with the JPEG signature.
pub(crate) fn is_jpeg(photo: &[u8]) -> bool {
    photo.starts_with(b"\xff\xd8\xff")
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|it| it == part)
}

/// Scans a file of any format for its largest XMP packet. Embedded previews and videos may have
/// smaller ones.
fn largest_packet(file: &[u8]) -> Option<&[u8]> {
    const END: &[u8] = b"</x:xmpmeta>";
    let mut remainder = file;
    let mut largest = None::<&[u8]>;
    while let Some(start) = find(remainder, b"<x:xmpmeta") {
        let Some(length) = find(&remainder[start..], END) else {
            break;
        };
        let (packet, after) = remainder[start..].split_at(length + END.len());
        if packet.len() > largest.map_or(0, <[u8]>::len) {
            largest = Some(packet);
        }
        remainder = after;
    }
    largest
}

/// Converts the given IPTC and EXIF `fields` of a photo to an XMP packet.
pub(crate) fn legacy_fields_to_xmp(photo: &[u8], fields: &[LegacyField]) -> String {
    let (exif, iptc) = if is_jpeg(photo) {
        let payloads_with_signature = |marker, name: &[u8]| -> Vec<&[u8]> {
            let payloads = segment_payloads(photo, marker).unwrap_or_default();
            payloads.iter().filter_map(|it| it.strip_prefix(name)).collect()
        };
        let resources = payloads_with_signature(APP13, b"Photoshop 3.0\0").concat();
        let exif = payloads_with_signature(APP1, b"Exif\0\0").first().copied();
        let exif = exif.unwrap_or_default();
        (exif, iptc_resource(&resources).unwrap_or_default().to_vec())
    } else {
        let iptc = tiff_value(photo, IPTC_TAG).unwrap_or_default();
        (photo, iptc.to_vec())
    };
    let mut found: Vec<(u32, String)> = Vec::new();
    for (number, text) in iptc_fields(&iptc).into_iter().chain(exif_fields(exif)) {
        let text = text.replace(|c: char| c.is_control() && c != '\n', "");
        let field = (number, xmp::escape(text.trim()));
        if !field.1.is_empty() && !found.contains(&field) {
            found.push(field);
        }
    }
    let property = |(number, name, kind): &LegacyField| {
        let mut values = found.iter().filter(|it| it.0 == *number).map(|it| &it.1);
        let Some(first) = values.next() else {
            return String::new();
        };
        match *kind {
            "" => format!("<{name}>{first}</{name}>"),
            "Alt" => format!(
                "<{name}><rdf:Alt><rdf:li \
                 xml:lang=\"x-default\">{first}</rdf:li></rdf:Alt></{name}>"
            ),
            _ => {
                let items: String = values.map(|it| format!("<rdf:li>{it}</rdf:li>")).collect();
                format!("<{name}><rdf:{kind}><rdf:li>{first}</rdf:li>{items}</rdf:{kind}></{name}>")
            }
        }
    };
    let properties: String = fields.iter().map(property).collect();
    format!(
        "<rdf:RDF xmlns:rdf=\"http://www.w3.org/1999/02/22-rdf-syntax-ns#\"><rdf:Description \
         xmlns:dc=\"http://purl.org/dc/elements/1.1/\" xmlns:photoshop=\"http://ns.adobe.com/photoshop/1.0/\" \
         xmlns:xmp=\"http://ns.adobe.com/xap/1.0/\">{properties}</rdf:Description></rdf:RDF>"
    )
}

/// Extracts the keywords, text fields and rating from EXIF data.
fn exif_fields(exif: &[u8]) -> Vec<(u32, String)> {
    let value = |tag| tiff_value(exif, tag).unwrap_or_default();
    let keywords = value(EXIF_XP_KEYWORDS).as_chunks::<2>().0.iter();
    let keywords: Vec<u16> = keywords.map(|it| u16::from_le_bytes(*it)).collect();
    let keywords = String::from_utf16_lossy(&keywords);
    let mut fields: Vec<_> =
        keywords.split(';').map(|it| (IPTC_KEYWORDS, it.to_string())).collect();
    for (tag, number) in EXIF_TEXT_TAGS {
        // `UserComment` starts with an 8-byte character code.
        let text = value(tag);
        fields.push((number, decode_text(text.strip_prefix(b"ASCII\0\0\0").unwrap_or(text))));
    }
    // The rating is at most 5, so it is the only nonzero byte in either byte order.
    let stars = value(EXIF_RATING).iter().find(|it| **it > 0);
    fields.extend(stars.map(|stars| (EXIF_RATING, stars.to_string())));
    fields
}

/// Decodes text as UTF-8, or else as Latin-1. Files often fail to declare their encoding.
fn decode_text(text: &[u8]) -> String {
    let utf8 = String::from_utf8(text.into());
    utf8.unwrap_or_else(|_| text.iter().copied().map(char::from).collect())
}

/// Parses the IPTC datasets of record 2 (the application record). Each dataset starts with a tag
/// marker, a record number, a dataset number and a length.
fn iptc_fields(mut data: &[u8]) -> Vec<(u32, String)> {
    let mut fields = Vec::new();
    while let [0x1c, record, number, high, low, after @ ..] = data {
        let length = u16::from_be_bytes([*high, *low]);
        let Some((value, next)) = after.split_at_checked(length.into()) else {
            break;
        };
        fields.extend((*record == 2).then(|| (u32::from(*number), decode_text(value))));
        data = next;
    }
    fields
}

/// Finds the IPTC data among Photoshop image resources. Each resource starts with an ID, a name
/// that is padded to an even length, and a size.
fn iptc_resource(list: &[u8]) -> Option<&[u8]> {
    const RESOURCE_ID: &[u8] = b"8BIM\x04\x04";
    let at = find(list, RESOURCE_ID)? + RESOURCE_ID.len();
    let name = usize::from(*list.get(at)?) | 1;
    list.get(at + 1 + name + 4..)
}
