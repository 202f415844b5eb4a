//! Tests that writing and removing XMP keywords preserves all other metadata, including a fuzz test
//! against exiftool.

use std::collections::HashMap;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, chown, symlink};
use std::process::Command;
use std::time::{Duration, SystemTime};

use dlc_protocol::types::Rng;
use image::{DynamicImage, ImageFormat};
use serde_json::Value;
use tempfile::TempDir;

use super::*;

/// Sidecars with the keyword "Grandma" and a five-star rating, in many equivalent serializations.
fn sidecars() -> Vec<Vec<u8>> {
    let item = "<rdf:li>Grandma</rdf:li>";
    let list = |kind: &str| format!("<dc:subject><rdf:{kind}>{item}</rdf:{kind}></dc:subject>");
    let description = |attributes: &str, inside: &str| {
        format!(
            "<rdf:Description rdf:about=\"\" xmlns:dc=\"http://purl.org/dc/elements/1.1/\" \
             xmlns:xmp=\"http://ns.adobe.com/xap/1.0/\" {attributes}>\n{inside}</rdf:Description>"
        )
    };
    let whole = |inside: &str| {
        format!(
            "<x:xmpmeta xmlns:x='adobe:ns:meta/'><rdf:RDF xmlns:rdf='http://www.w3.org/1999/02/22-rdf-syntax-ns#'>\
             {inside}\n</rdf:RDF></x:xmpmeta>"
        )
    };
    let stars = "<xmp:Rating>5</xmp:Rating>";
    let title = "<dc:title><rdf:Alt><rdf:li xml:lang=\"x-default\">Trip &amp; \
                 tour</rdf:li></rdf:Alt></dc:title>";
    let bag = description("xmp:Rating='5'", &list("Bag"));
    let mut texts = vec![
        whole(&bag),
        whole(&description("", &(list("Seq") + stars + title))),
        whole(&description("", &(stars.to_string() + &list("Alt")))),
        whole(&description("xmp:Rating='5' dc:subject='Grandma'", title)),
        whole(&description("xmp:Rating='5' dc:subject=\"Grandma\"", "")),
        whole(&description("", &format!("<dc:subject>Grandma</dc:subject>{stars}"))),
        whole(&(description("", &list("Bag")) + &description("", stars))),
        whole(&(description("", stars) + &description("", &list("Bag")))),
        // The same property twice.
        whole(&description("xmp:Rating='5'", &(list("Bag") + &list("Bag")))),
        format!("<?xml version='1.0' encoding='UTF-8'?>\n<!-- mine -->{}", whole(&bag)),
        format!("\u{feff}{}", whole(&bag)),
        EMPTY_PACKET.replace("</rdf:RDF>", &format!("{bag}</rdf:RDF>")),
        whole(&bag).replace("Grandma", "<![CDATA[Grandma]]>"),
        whole(&bag)
            .replace("dc:", "d:")
            .replace("xmlns:dc", "xmlns:d")
            .replace("xmlns:rdf", "xmlns:r")
            .replace("rdf:", "r:"),
    ];
    // Lightroom's hierarchical keyword list.
    let more = "<lr:hierarchicalSubject xmlns:lr='http://ns.adobe.com/lightroom/1.0/'><rdf:Bag><rdf:li>family|Grandma</rdf:li>\
        </rdf:Bag></lr:hierarchicalSubject>";
    texts.push(whole(&description("xmp:Rating='5'", &(list("Bag") + more))));
    let wide = texts[0].encode_utf16().flat_map(u16::to_le_bytes).collect();
    let other = format!("\u{feff}{}", texts[0]);
    let other = other.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let bytes = texts.into_iter().map(String::into_bytes);
    bytes.chain([wide, other]).collect()
}

/// A small JPEG with `segment` inserted after the start-of-image marker.
fn jpeg(segment: &[u8]) -> Vec<u8> {
    let mut bytes = std::io::Cursor::new(Vec::new());
    let image = DynamicImage::new_rgb8(16, 16);
    image.write_to(&mut bytes, ImageFormat::Jpeg).expect("encoded");
    let bytes = bytes.into_inner();
    [&bytes[..2], segment, &bytes[2..]].concat()
}

/// An EXIF segment with the tag `Artist`.
fn exif() -> Vec<u8> {
    let entry = b"\x01\x3b\0\x02\0\0\0\x04Ann\0";
    let content = [b"Exif\0\0MM\0*\0\0\0\x08\0\x01", &entry[..], &[0; 4]].concat();
    [&[0xff, 0xe1, 0, content.len() as u8 + 2], &content[..]].concat()
}

/// A Photoshop segment with an IPTC title and two keywords, one of them in Latin-1.
fn iptc() -> Vec<u8> {
    let dataset =
        |number: u8, text: &[u8]| [&[0x1c, 2, number, 0, text.len() as u8], text].concat();
    let datasets =
        [dataset(5, b"Summer"), dataset(25, b"Grandma"), dataset(25, b"K\xf6ln")].concat();
    let name = b"Photoshop 3.0\08BIM\x04\x04\0\0\0\0\0";
    let length = (2 + name.len() + 1 + datasets.len()) as u8;
    [&[0xff, 0xed, 0, length], &name[..], &[datasets.len() as u8], &datasets].concat()
}

/// Wraps an XMP packet in an APP1 segment.
fn segment(xmp: &[u8]) -> Vec<u8> {
    segment_with_signature(b"http://ns.adobe.com/xap/1.0/\0", xmp)
}

/// Wraps an XMP packet in an APP1 segment with the irregular signature of some old programs.
fn irregular_segment(xmp: &[u8]) -> Vec<u8> {
    segment_with_signature(b"XMP\0://ns.adobe.com/xap/1.0/\0", xmp)
}

fn segment_with_signature(signature: &[u8], xmp: &[u8]) -> Vec<u8> {
    let content = [signature, xmp].concat();
    let length = (content.len() as u16 + 2).to_be_bytes();
    [&[0xff, 0xe1], &length[..], &content].concat()
}

struct TestPhoto {
    folder: TempDir,
    path: PathBuf,
    sidecar: PathBuf,
}

impl TestPhoto {
    fn new(bytes: &[u8]) -> TestPhoto {
        let folder = tempfile::tempdir().expect("made");
        let path = folder.path().join("a.jpg");
        std::fs::write(&path, bytes).expect("written");
        let sidecar = folder.path().join("a.jpg.xmp");
        TestPhoto { folder, path, sidecar }
    }

    fn write(
        &self,
        target: KeywordTarget,
        keywords: &[&str],
    ) -> Result<Option<Digest>, KeywordError> {
        let folder = self.folder.path().to_path_buf();
        KeywordWriter::new(target, &[folder])
            .write(&self.path, keywords)
            .map(|rewrite| rewrite.map(|it| it.after))
    }

    /// Returns the values of a property in the sidecar.
    fn sidecar_values(&self, name: xmp::PropertyName) -> Vec<String> {
        let bytes = std::fs::read(&self.sidecar).expect("there");
        let text = xmp::decode(&bytes).expect("a known encoding").0;
        xmp::values(&text, name).expect("supported XMP")
    }
}

const SUBJECT: xmp::PropertyName =
    xmp::PropertyName::new("http://purl.org/dc/elements/1.1/", "", "subject");
const TITLE: xmp::PropertyName =
    xmp::PropertyName::new("http://purl.org/dc/elements/1.1/", "", "title");
const RATING: xmp::PropertyName =
    xmp::PropertyName::new("http://ns.adobe.com/xap/1.0/", "", "Rating");

#[test]
fn keywords_are_updated_in_every_serialization_without_losing_metadata() {
    for sidecar in sidecars() {
        let photo = TestPhoto::new(&jpeg(b""));
        std::fs::write(&photo.sidecar, &sidecar).expect("written");
        let form = String::from_utf8_lossy(&sidecar);
        for keywords in [&["rose", "a <b> & \"c\""][..], &["rose"], &["Grandma"], &["tulip"], &[]] {
            photo
                .write(KeywordTarget::Beside, keywords)
                .unwrap_or_else(|reason| panic!("{reason}: {form}"));
            let expected = ["Grandma"].iter().chain(keywords.iter().filter(|it| **it != "Grandma"));
            assert_eq!(
                photo.sidecar_values(SUBJECT),
                expected.copied().collect::<Vec<_>>(),
                "{form}"
            );
            assert_eq!(photo.sidecar_values(RATING), ["5"], "{form}");
        }
    }
}

#[test]
fn an_unedited_sidecar_tracks_the_embedded_metadata() {
    let photo = TestPhoto::new(&jpeg(&segment(&sidecars()[0])));
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    let changed = String::from_utf8(sidecars()[0].clone()).expect("UTF-8");
    let changed = changed.replace("Grandma", "Anna").replace("'5'", "'2'");
    std::fs::write(&photo.path, jpeg(&segment(changed.as_bytes()))).expect("written");
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    assert_eq!(photo.sidecar_values(SUBJECT), ["Anna", "rose"]);
    assert_eq!(photo.sidecar_values(RATING), ["2"]);
    std::fs::write(&photo.path, jpeg(b"")).expect("written");
    photo.write(KeywordTarget::Remove, &[]).expect("removed");
    assert!(!photo.sidecar.exists());
}

#[test]
fn hierarchical_lists_get_missing_flat_keywords() {
    let hierarchical = "<lr:hierarchicalSubject xmlns:lr='http://ns.adobe.com/lightroom/1.0/'><rdf:Bag><rdf:li>People|Anna</rdf:li>\
        </rdf:Bag></lr:hierarchicalSubject></rdf:Description>";
    let text = String::from_utf8(sidecars()[0].clone()).expect("UTF-8");
    let text = text.replace("</rdf:Description>", hierarchical);
    let text = text.replace("<rdf:li>Grandma", "<rdf:li>Anna</rdf:li><rdf:li>Grandma");
    let photo = TestPhoto::new(&jpeg(&segment(text.as_bytes())));
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    let hierarchical =
        xmp::PropertyName::new("http://ns.adobe.com/lightroom/1.0/", "", "hierarchicalSubject");
    assert_eq!(photo.sidecar_values(hierarchical), ["People|Anna", "Grandma", "rose"]);
    // A keyword that the user had already added is never removed, from any list.
    photo.write(KeywordTarget::Inside, &["Anna"]).expect("written");
    photo.write(KeywordTarget::Remove, &[]).expect("removed");
    let left = std::fs::read(&photo.path).expect("there");
    assert_eq!(left, jpeg(&segment(text.as_bytes())));
}

#[test]
fn a_keyword_removed_by_the_user_is_not_restored() {
    let photo = TestPhoto::new(&jpeg(b""));
    photo.write(KeywordTarget::Beside, &["rose", "tulip"]).expect("written");
    let text = std::fs::read_to_string(&photo.sidecar).expect("there");
    let text = text.replacen("<rdf:li>rose</rdf:li>", "", 1);
    std::fs::write(&photo.sidecar, text).expect("written");
    photo.write(KeywordTarget::Beside, &["rose", "tulip"]).expect("written");
    assert_eq!(photo.sidecar_values(SUBJECT), ["tulip"]);
}

#[test]
fn a_new_sidecar_inherits_embedded_and_adobe_metadata() {
    let photo = TestPhoto::new(&jpeg(&[exif(), iptc()].concat()));
    std::fs::write(&photo.sidecar, "").expect("written");
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    let creator = xmp::PropertyName::new("http://purl.org/dc/elements/1.1/", "", "creator");
    assert_eq!(photo.sidecar_values(creator), ["Ann"]);
    assert_eq!(photo.sidecar_values(SUBJECT), ["Grandma", "Köln", "rose"]);
    assert_eq!(photo.sidecar_values(TITLE), ["Summer"]);
    // Without our keywords the sidecar only duplicates the photo's metadata, so it is deleted.
    photo.write(KeywordTarget::Remove, &[]).expect("removed");
    assert!(!photo.sidecar.exists());

    let adobe_sidecar = photo.folder.path().join("a.xmp");
    let text = String::from_utf8(sidecars()[0].clone()).expect("UTF-8");
    std::fs::write(&adobe_sidecar, text.replace("Grandma", "Trip")).expect("written");
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    assert_eq!(photo.sidecar_values(SUBJECT), ["Trip", "Grandma", "Köln", "rose"]);
    assert_eq!(photo.sidecar_values(RATING), ["5"]);
}

#[test]
fn a_new_sidecar_inherits_a_packet_with_an_irregular_signature() {
    let original = jpeg(&irregular_segment(&sidecars()[0]));
    let photo = TestPhoto::new(&original);
    photo.write(KeywordTarget::Inside, &["rose"]).expect_err("a second packet would hide it");
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    assert_eq!(photo.sidecar_values(SUBJECT), ["Grandma", "rose"]);
    assert_eq!(photo.sidecar_values(RATING), ["5"]);
    photo.write(KeywordTarget::Remove, &[]).expect("removed");
    assert!(!photo.sidecar.exists());
    assert_eq!(std::fs::read(&photo.path).expect("there"), original);
}

#[test]
fn metadata_that_a_new_sidecar_cannot_inherit_is_blamed_on_the_photo() {
    let packet = &sidecars()[0];
    let truncated = &packet[..packet.len() - 20];
    let two_packets = irregular_segment(packet).repeat(2);
    for segments in [irregular_segment(truncated), two_packets, segment(truncated)] {
        let photo = TestPhoto::new(&jpeg(&segments));
        let error = photo.write(KeywordTarget::Beside, &["rose"]).expect_err("it would be hidden");
        assert_eq!(error.path, photo.path, "{error}");
        assert!(!photo.sidecar.exists());
    }
}

#[test]
fn embedding_keywords_changes_nothing_else_and_is_reversible() {
    let xmp = segment(&sidecars()[0]);
    for original in [jpeg(b""), jpeg(&iptc()), [&jpeg(&xmp)[..], b"a film"].concat()] {
        let photo = TestPhoto::new(&original);
        let date = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let file = File::options().write(true).open(&photo.path).expect("there");
        file.set_modified(date).expect("set");
        std::fs::set_permissions(&photo.path, PermissionsExt::from_mode(0o640)).expect("set");

        let digest = photo.write(KeywordTarget::Inside, &["rose"]).expect("written");
        let new = std::fs::read(&photo.path).expect("there");
        assert_eq!(digest, Some(Digest::of(&new)));
        let packet = jpeg_metadata::read_xmp(&new).expect("readable").expect("there");
        let keywords = xmp::values(&packet, SUBJECT).expect("a known form");
        assert_eq!(keywords.last().map(String::as_str), Some("rose"));
        assert_eq!(keywords.len() > 1, original.len() > jpeg(b"").len());
        let metadata = photo.path.metadata().expect("there");
        assert_eq!(metadata.modified().expect("known"), date);
        assert_eq!(metadata.mode() & 0o777, 0o640);
        let without = |bytes: &[u8]| jpeg_metadata::replace_xmp(bytes, None).expect("possible");
        assert_eq!(without(&new), without(&original));

        assert_eq!(photo.write(KeywordTarget::Inside, &["rose"]).expect("written"), None);
        photo.write(KeywordTarget::Remove, &[]).expect("removed");
        assert_eq!(std::fs::read(&photo.path).expect("there"), original);
        assert!(!photo.sidecar.exists());
    }
}

#[test]
fn photos_that_an_edit_would_damage_are_not_modified() {
    let signature = b"\xff\xeb\0\x0aJP..c2pa";
    let mpf = b"\xff\xe2\0\x08MPF\0..";
    let xmp = [b"\xff\xe1\0\x22http://ns.adobe.com/xap/1.0/\0", &b"   "[..]].concat();
    let picture = [jpeg(b""), jpeg(b"")].concat();
    for original in [jpeg(signature), jpeg(&[&mpf[..], &xmp].concat()), picture] {
        let photo = TestPhoto::new(&original);
        assert!(photo.write(KeywordTarget::Inside, &["rose"]).is_err());
        assert_eq!(std::fs::read(&photo.path).expect("there"), original);
    }
}

#[test]
fn read_only_photos_are_not_modified() {
    let photo = TestPhoto::new(&jpeg(b""));
    std::fs::set_permissions(&photo.path, PermissionsExt::from_mode(0o444)).expect("set");
    assert!(photo.write(KeywordTarget::Inside, &["rose"]).is_err());
    photo.write(KeywordTarget::Beside, &["rose"]).expect("written");
    photo.write(KeywordTarget::Remove, &[]).expect("removed");
    assert!(!photo.sidecar.exists());
}

#[test]
fn links_pipes_and_devices_are_left_alone() {
    let photo = TestPhoto::new(&jpeg(b""));
    let folder = photo.folder.path().join("named");
    let path = folder.join("b.jpg");
    let sidecar = folder.join("b.jpg.xmp");
    std::fs::create_dir(&folder).expect("made");
    std::fs::copy(&photo.path, &path).expect("copied");
    std::fs::write(&photo.sidecar, EMPTY_PACKET).expect("written");
    let writer = KeywordWriter::new(KeywordTarget::Beside, std::slice::from_ref(&folder));
    for target in ["/dev/zero", "../a.jpg.xmp"] {
        symlink(target, &sidecar).expect("made");
        assert!(writer.write(&path, &["rose"]).is_err(), "{target}");
        std::fs::remove_file(&sidecar).expect("there");
    }
    let made = Command::new("mkfifo").arg(&sidecar).status().expect("started");
    assert!(made.success() && writer.write(&path, &["rose"]).is_err());
    // A symlinked directory.
    symlink("..", folder.join("more")).expect("made");
    assert!(writer.write(&folder.join("more/a.jpg"), &["rose"]).is_err());
    assert_eq!(std::fs::read_to_string(&photo.sidecar).expect("there"), EMPTY_PACKET);
}

#[test]
fn sidecars_get_the_owner_of_the_photo() {
    let photo = TestPhoto::new(&jpeg(b""));
    if chown(&photo.path, Some(65_534), Some(65_534)).is_err() {
        return test_support::skipped("only root can change a file's owner");
    }
    for keywords in ["rose", "tulip"] {
        photo.write(KeywordTarget::Beside, &[keywords]).expect("written");
        assert_eq!(photo.sidecar.metadata().expect("there").uid(), 65_534);
    }
    photo.write(KeywordTarget::Inside, &["rose"]).expect("written");
    assert_eq!(photo.path.metadata().expect("there").uid(), 65_534);
}

/// Mutates bytes in sidecars and photos. After keywords are written, exiftool must still read
/// everything that it read before.
#[test]
fn fuzzed_files_lose_no_metadata() {
    let folder = tempfile::tempdir().expect("made");
    let at = |name: &str| folder.path().join(name);
    let mut rng = Rng::new(60);
    let mut originals: Vec<_> = sidecars().into_iter().map(|it| (it, "a.jpg.xmp")).collect();
    let photos = sidecars().into_iter().map(|it| jpeg(&segment(&it)));
    originals.extend(photos.map(|it| (it, "a.jpg")));
    originals.push((jpeg(&iptc()), "a.jpg"));
    for number in 0..1000 {
        let (mut bytes, name) = originals[number % originals.len()].clone();
        // Some files get no mutation, and stay valid.
        for _ in 0..rng.below(4) {
            let place = rng.below(bytes.len() as u64) as usize;
            bytes[place] = b" <>/\"'=:&;\0\xffax"[rng.below(14) as usize];
        }
        let place = at(&number.to_string());
        std::fs::create_dir(&place).expect("made");
        std::fs::write(place.join("a.jpg"), jpeg(b"")).expect("written");
        std::fs::write(place.join(name), bytes).expect("written");
    }
    let before = read_with_exiftool(folder.path());
    let paths = [folder.path().to_path_buf()];
    let written = |place, number: &usize| {
        let path = at(&number.to_string()).join("a.jpg");
        KeywordWriter::new(place, &paths).write(&path, &["rose"]).is_ok()
    };
    let written = (0..1000).filter(|it| written(KeywordTarget::Inside, it)).count();
    assert!((200..1000).contains(&written), "{written} files were accepted");
    let (Some(before), Some(after)) = (before, read_with_exiftool(folder.path())) else {
        return test_support::skipped("exiftool is not installed");
    };
    for (path, (old_metadata, content)) in &before {
        let (new_metadata, new) = &after[path];
        assert!(
            new == content || is_preserved(old_metadata, new_metadata),
            "{old_metadata} became {new_metadata}"
        );
    }
}

/// Whether `new` contains all metadata in `old`, apart from our own properties.
fn is_preserved(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Object(old), new) => {
            let mut others = old.iter().filter(|it| !it.0.contains("dlc"));
            others.all(|(name, value)| is_preserved(value, &new[name]))
        }
        (Value::Array(old), new) => old.iter().all(|it| is_preserved(it, new)),
        (old, Value::Array(new)) => new.contains(old),
        (old, new) => old == new,
    }
}

/// Maps each file below `folder` to its metadata according to exiftool, and its content. Returns
/// `None` if exiftool is not installed.
fn read_with_exiftool(folder: &Path) -> Option<HashMap<String, (Value, Vec<u8>)>> {
    let mut exiftool = Command::new("exiftool");
    exiftool.args(["-json", "-r", "-struct", "-G1", "-XMP:all", "-IPTC:all"]);
    exiftool.args(["-ext", "jpg", "-ext", "xmp"]).arg(folder);
    let text = exiftool.output().ok()?.stdout;
    let files: Vec<Value> = serde_json::from_str(&String::from_utf8_lossy(&text)).expect("JSON");
    let files = files.into_iter().map(|metadata| {
        let path = metadata["SourceFile"].as_str().expect("a path").to_string();
        let content = std::fs::read(&path).expect("there");
        (path, (metadata, content))
    });
    Some(files.collect())
}
