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
    let title = "<dc:title><rdf:Alt><rdf:li xml:lang=\"x-default\">Trip &amp; tour</rdf:li></rdf:Alt></dc:title>";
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
        EMPTY.replace("</rdf:RDF>", &format!("{bag}</rdf:RDF>")),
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
    let note = |number: u8, text: &[u8]| [&[0x1c, 2, number, 0, text.len() as u8], text].concat();
    let notes = [note(5, b"Summer"), note(25, b"Grandma"), note(25, b"K\xf6ln")].concat();
    let name = b"Photoshop 3.0\08BIM\x04\x04\0\0\0\0\0";
    let length = (2 + name.len() + 1 + notes.len()) as u8;
    [&[0xff, 0xed, 0, length], &name[..], &[notes.len() as u8], &notes].concat()
}

/// Wraps an XMP packet in an APP1 segment.
fn segment(xmp: &[u8]) -> Vec<u8> {
    let content = [b"http://ns.adobe.com/xap/1.0/\0", xmp].concat();
    let length = (content.len() as u16 + 2).to_be_bytes();
    [&[0xff, 0xe1], &length[..], &content].concat()
}

struct Photograph {
    folder: TempDir,
    path: PathBuf,
    sidecar: PathBuf,
}

impl Photograph {
    fn new(bytes: &[u8]) -> Photograph {
        let folder = tempfile::tempdir().expect("made");
        let path = folder.path().join("a.jpg");
        std::fs::write(&path, bytes).expect("written");
        let sidecar = folder.path().join("a.jpg.xmp");
        Photograph { folder, path, sidecar }
    }

    fn write(&self, place: Place, words: &[&str]) -> Result<Option<Digest>, String> {
        let folder = self.folder.path().to_path_buf();
        Keywords::new(place, &[folder]).write(&self.path, words)
    }

    /// Returns the values of a property in the sidecar.
    fn says(&self, name: xmp::Name) -> Vec<String> {
        let bytes = std::fs::read(&self.sidecar).expect("there");
        let text = xmp::decode(&bytes).expect("a known encoding").0;
        xmp::words(&text, name).expect("supported XMP")
    }
}

const SUBJECT: xmp::Name = ("http://purl.org/dc/elements/1.1/", "", "subject");
const TITLE: xmp::Name = ("http://purl.org/dc/elements/1.1/", "", "title");
const STARS: xmp::Name = ("http://ns.adobe.com/xap/1.0/", "", "Rating");

#[test]
fn keywords_come_and_go_in_every_form_and_all_else_stays() {
    for sidecar in sidecars() {
        let photograph = Photograph::new(&jpeg(b""));
        std::fs::write(&photograph.sidecar, &sidecar).expect("written");
        let form = String::from_utf8_lossy(&sidecar);
        for words in [&["rose", "a <b> & \"c\""][..], &["rose"], &["Grandma"], &["tulip"], &[]] {
            photograph.write(Place::Beside, words).unwrap_or_else(|why| panic!("{why}: {form}"));
            let expected = ["Grandma"].iter().chain(words.iter().filter(|it| **it != "Grandma"));
            assert_eq!(photograph.says(SUBJECT), expected.copied().collect::<Vec<_>>(), "{form}");
            assert_eq!(photograph.says(STARS), ["5"], "{form}");
        }
    }
}

#[test]
fn a_sidecar_that_only_we_have_written_follows_the_photograph() {
    let photograph = Photograph::new(&jpeg(&segment(&sidecars()[0])));
    photograph.write(Place::Beside, &["rose"]).expect("written");
    let changed = String::from_utf8(sidecars()[0].clone()).expect("UTF-8");
    let changed = changed.replace("Grandma", "Anna").replace("'5'", "'2'");
    std::fs::write(&photograph.path, jpeg(&segment(changed.as_bytes()))).expect("written");
    photograph.write(Place::Beside, &["rose"]).expect("written");
    assert_eq!(photograph.says(SUBJECT), ["Anna", "rose"]);
    assert_eq!(photograph.says(STARS), ["2"]);
    std::fs::write(&photograph.path, jpeg(b"")).expect("written");
    photograph.write(Place::Remove, &[]).expect("removed");
    assert!(!photograph.sidecar.exists());
}

#[test]
fn lists_with_levels_get_all_keywords_that_programs_would_not_see() {
    let levels = "<lr:hierarchicalSubject xmlns:lr='http://ns.adobe.com/lightroom/1.0/'><rdf:Bag><rdf:li>People|Anna</rdf:li>\
        </rdf:Bag></lr:hierarchicalSubject></rdf:Description>";
    let text = String::from_utf8(sidecars()[0].clone()).expect("UTF-8");
    let text = text.replace("</rdf:Description>", levels);
    let text = text.replace("<rdf:li>Grandma", "<rdf:li>Anna</rdf:li><rdf:li>Grandma");
    let photograph = Photograph::new(&jpeg(&segment(text.as_bytes())));
    photograph.write(Place::Beside, &["rose"]).expect("written");
    let levels = ("http://ns.adobe.com/lightroom/1.0/", "", "hierarchicalSubject");
    assert_eq!(photograph.says(levels), ["People|Anna", "Grandma", "rose"]);
    // A keyword that the user had already added is never removed, from any list.
    photograph.write(Place::Inside, &["Anna"]).expect("written");
    photograph.write(Place::Remove, &[]).expect("removed");
    let left = std::fs::read(&photograph.path).expect("there");
    assert_eq!(left, jpeg(&segment(text.as_bytes())));
}

#[test]
fn a_keyword_that_somebody_has_removed_stays_away() {
    let photograph = Photograph::new(&jpeg(b""));
    photograph.write(Place::Beside, &["rose", "tulip"]).expect("written");
    let text = std::fs::read_to_string(&photograph.sidecar).expect("there");
    let text = text.replacen("<rdf:li>rose</rdf:li>", "", 1);
    std::fs::write(&photograph.sidecar, text).expect("written");
    photograph.write(Place::Beside, &["rose", "tulip"]).expect("written");
    assert_eq!(photograph.says(SUBJECT), ["tulip"]);
}

#[test]
fn a_new_sidecar_says_what_the_photograph_and_an_older_one_say() {
    let photograph = Photograph::new(&jpeg(&[exif(), iptc()].concat()));
    std::fs::write(&photograph.sidecar, "").expect("written");
    photograph.write(Place::Beside, &["rose"]).expect("written");
    let creator = ("http://purl.org/dc/elements/1.1/", "", "creator");
    assert_eq!(photograph.says(creator), ["Ann"]);
    assert_eq!(photograph.says(SUBJECT), ["Grandma", "Köln", "rose"]);
    assert_eq!(photograph.says(TITLE), ["Summer"]);
    // Without our keywords the sidecar only duplicates the photo's metadata, so it is deleted.
    photograph.write(Place::Remove, &[]).expect("removed");
    assert!(!photograph.sidecar.exists());

    let older = photograph.folder.path().join("a.xmp");
    let text = String::from_utf8(sidecars()[0].clone()).expect("UTF-8");
    std::fs::write(&older, text.replace("Grandma", "Trip")).expect("written");
    photograph.write(Place::Beside, &["rose"]).expect("written");
    assert_eq!(photograph.says(SUBJECT), ["Trip", "Grandma", "Köln", "rose"]);
    assert_eq!(photograph.says(STARS), ["5"]);
}

#[test]
fn keywords_inside_change_nothing_else_and_can_be_taken_back() {
    let xmp = segment(&sidecars()[0]);
    for original in [jpeg(b""), jpeg(&iptc()), [&jpeg(&xmp)[..], b"a film"].concat()] {
        let photograph = Photograph::new(&original);
        let date = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let file = File::options().write(true).open(&photograph.path).expect("there");
        file.set_modified(date).expect("set");
        std::fs::set_permissions(&photograph.path, PermissionsExt::from_mode(0o640)).expect("set");

        let digest = photograph.write(Place::Inside, &["rose"]).expect("written");
        let new = std::fs::read(&photograph.path).expect("there");
        assert_eq!(digest, Some(Digest::of(&new)));
        let said = jpeg_metadata::xmp_data(&new).expect("readable").expect("there");
        let words = xmp::words(&said, SUBJECT).expect("a known form");
        assert_eq!(words.last().map(String::as_str), Some("rose"));
        assert_eq!(words.len() > 1, original.len() > jpeg(b"").len());
        let metadata = photograph.path.metadata().expect("there");
        assert_eq!(metadata.modified().expect("known"), date);
        assert_eq!(metadata.mode() & 0o777, 0o640);
        let without = |bytes: &[u8]| jpeg_metadata::replace(bytes, None).expect("possible");
        assert_eq!(without(&new), without(&original));

        assert_eq!(photograph.write(Place::Inside, &["rose"]), Ok(None));
        photograph.write(Place::Remove, &[]).expect("removed");
        assert_eq!(std::fs::read(&photograph.path).expect("there"), original);
        assert!(!photograph.sidecar.exists());
    }
}

#[test]
fn photographs_that_a_change_would_damage_stay_as_they_are() {
    let signature = b"\xff\xeb\0\x0aJP..c2pa";
    let distance = b"\xff\xe2\0\x08MPF\0..";
    let xmp = [b"\xff\xe1\0\x22http://ns.adobe.com/xap/1.0/\0", &b"   "[..]].concat();
    let picture = [jpeg(b""), jpeg(b"")].concat();
    for original in [jpeg(signature), jpeg(&[&distance[..], &xmp].concat()), picture] {
        let photograph = Photograph::new(&original);
        assert!(photograph.write(Place::Inside, &["rose"]).is_err());
        assert_eq!(std::fs::read(&photograph.path).expect("there"), original);
    }
}

#[test]
fn read_only_photographs_stay_as_they_are() {
    let photograph = Photograph::new(&jpeg(b""));
    std::fs::set_permissions(&photograph.path, PermissionsExt::from_mode(0o444)).expect("set");
    assert!(photograph.write(Place::Inside, &["rose"]).is_err());
    photograph.write(Place::Beside, &["rose"]).expect("written");
    photograph.write(Place::Remove, &[]).expect("removed");
    assert!(!photograph.sidecar.exists());
}

#[test]
fn links_pipes_and_devices_are_left_alone() {
    let photograph = Photograph::new(&jpeg(b""));
    let folder = photograph.folder.path().join("named");
    let (path, sidecar) = (folder.join("b.jpg"), folder.join("b.jpg.xmp"));
    std::fs::create_dir(&folder).expect("made");
    std::fs::copy(&photograph.path, &path).expect("copied");
    std::fs::write(&photograph.sidecar, EMPTY).expect("written");
    let named = Keywords::new(Place::Beside, std::slice::from_ref(&folder));
    for target in ["/dev/zero", "../a.jpg.xmp"] {
        symlink(target, &sidecar).expect("made");
        assert!(named.write(&path, &["rose"]).is_err(), "{target}");
        std::fs::remove_file(&sidecar).expect("there");
    }
    let made = Command::new("mkfifo").arg(&sidecar).status().expect("started");
    assert!(made.success() && named.write(&path, &["rose"]).is_err());
    // A symlinked directory.
    symlink("..", folder.join("more")).expect("made");
    assert!(named.write(&folder.join("more/a.jpg"), &["rose"]).is_err());
    assert_eq!(std::fs::read_to_string(&photograph.sidecar).expect("there"), EMPTY);
}

#[test]
fn sidecars_belong_to_the_owner_of_the_photograph() {
    let photograph = Photograph::new(&jpeg(b""));
    if chown(&photograph.path, Some(65_534), Some(65_534)).is_err() {
        return test_support::skipped("only root can change a file's owner");
    }
    for words in ["rose", "tulip"] {
        photograph.write(Place::Beside, &[words]).expect("written");
        assert_eq!(photograph.sidecar.metadata().expect("there").uid(), 65_534);
    }
    photograph.write(Place::Inside, &["rose"]).expect("written");
    assert_eq!(photograph.path.metadata().expect("there").uid(), 65_534);
}

/// Mutates bytes in sidecars and photos. After keywords are written, exiftool must still read
/// everything that it read before.
#[test]
fn random_changes_make_no_file_worse() {
    let folder = tempfile::tempdir().expect("made");
    let at = |name: &str| folder.path().join(name);
    let mut random = Rng::new(60);
    let mut originals: Vec<_> = sidecars().into_iter().map(|it| (it, "a.jpg.xmp")).collect();
    let photographs = sidecars().into_iter().map(|it| jpeg(&segment(&it)));
    originals.extend(photographs.map(|it| (it, "a.jpg")));
    originals.push((jpeg(&iptc()), "a.jpg"));
    for number in 0..1000 {
        let (mut bytes, name) = originals[number % originals.len()].clone();
        // Some files get no mutation, and stay valid.
        for _ in 0..random.below(4) {
            let place = random.below(bytes.len() as u64) as usize;
            bytes[place] = b" <>/\"'=:&;\0\xffax"[random.below(14) as usize];
        }
        let place = at(&number.to_string());
        std::fs::create_dir(&place).expect("made");
        std::fs::write(place.join("a.jpg"), jpeg(b"")).expect("written");
        std::fs::write(place.join(name), bytes).expect("written");
    }
    let before = read_by_others(folder.path());
    let named = [folder.path().to_path_buf()];
    let written = |place, number: &usize| {
        let path = at(&number.to_string()).join("a.jpg");
        Keywords::new(place, &named).write(&path, &["rose"]).is_ok()
    };
    let written = (0..1000).filter(|it| written(Place::Inside, it)).count();
    assert!((200..1000).contains(&written), "{written} files were accepted");
    let (Some(before), Some(after)) = (before, read_by_others(folder.path())) else {
        return test_support::skipped("exiftool is not installed");
    };
    for (path, (said, content)) in &before {
        let (says, new) = &after[path];
        assert!(new == content || is_kept(said, says), "{said} became {says}");
    }
}

/// Whether `new` contains all metadata in `old`, apart from our own properties.
fn is_kept(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Object(old), new) => {
            let mut others = old.iter().filter(|it| !it.0.contains("dlc"));
            others.all(|(name, value)| is_kept(value, &new[name]))
        }
        (Value::Array(old), new) => old.iter().all(|it| is_kept(it, new)),
        (old, Value::Array(new)) => new.contains(old),
        (old, new) => old == new,
    }
}

/// Maps each file below `folder` to its metadata according to exiftool, and its content. Returns
/// `None` if exiftool is not installed.
fn read_by_others(folder: &Path) -> Option<HashMap<String, (Value, Vec<u8>)>> {
    let mut exiftool = Command::new("exiftool");
    exiftool.args(["-json", "-r", "-struct", "-G1", "-XMP:all", "-IPTC:all"]);
    exiftool.args(["-ext", "jpg", "-ext", "xmp"]).arg(folder);
    let text = exiftool.output().ok()?.stdout;
    let files: Vec<Value> = serde_json::from_str(&String::from_utf8_lossy(&text)).expect("JSON");
    let files = files.into_iter().map(|said| {
        let path = said["SourceFile"].as_str().expect("a path").to_string();
        let content = std::fs::read(&path).expect("there");
        (path, (said, content))
    });
    Some(files.collect())
}
