//! Which caption each image of an archive gets.

use super::*;

/// Lists a tar archive of files with these `names`, each of which contains its own name, with
/// `--keep txt`. Returns the caption of each row, `-` for a null and `!` for an error. Captions
/// that match no image add one error row after the images' rows.
fn captions<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let archive = tar_of(names.into_iter().map(|name| (name, name.into())));
    let caption = |file: &ListedFile| match file.locator.is_ok().then(|| kept(file).pop()) {
        Some(Some(Value::Text(caption))) => caption,
        Some(_) => "-".into(),
        None => "!".into(),
    };
    Shard::new("s.tar", archive, &["txt"]).files().iter().map(caption).collect()
}

#[test]
fn an_image_gets_its_own_caption_or_an_error() {
    for (names, expected) in [
        ("a.png a.txt a.2.png a.2.txt a.3.png v1.5.png v1.5.TXT", "a.txt a.2.txt - v1.5.TXT"),
        ("a.left.png a.right.png a.txt a.de.txt b.png", "a.txt a.txt -"),
        ("a.jpg a.seg.png a.txt b.jpg b.jpg.txt", "a.txt a.txt b.jpg.txt"),
        ("._a.png a.png ._a.txt a.txt b.png a.png ._a.txt a.TXT", "a.txt - a.TXT"),
        ("b.txt a.png x/a.png b.png a.txt", "a.txt - b.txt"),
        ("a.png a.txt a.2.png", "a.txt !"),
        ("a.png a.txt a.png a.txt", "! !"),
        ("images/a.png captions/a.txt", "- !"),
        ("a.png a.caption.txt", "- !"),
    ] {
        assert_eq!(captions(names.split(' ')).join(" "), expected, "{names}");
    }
}

#[test]
fn no_caption_is_lost_unnoticed_between_sections() {
    let names =
        |extension| Vec::from_iter((0..11_000).map(|index| format!("IMG.{index}.{extension}")));
    let images = names("png");
    let texts = names("txt");
    let sorted = images.iter().zip(&texts).flat_map(|(image, text)| [&**image, text]);
    assert!(captions(sorted) == texts);
    // The only caption comes first, and its image comes last, in a later section of the archive.
    let distant = texts[10_999..].iter().chain(&images).map(|name| &name["IMG.".len()..]);
    assert_eq!(captions(distant).iter().filter(|caption| *caption == "!").count(), 1);
}

#[test]
fn a_member_whose_content_is_unusable_gives_an_error_row() {
    let after = |key: &str, value: &[u8], rest: &[u8]| {
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_pax_extensions([(key, value)]).unwrap();
        [builder.get_ref(), rest].concat()
    };
    let picture = tar_of([("a.png", image(0, 99))]);
    assert_rows("s.tar", after("path", b"./b.png", &picture), &[], &["s.tar/b.png"]);
    assert_rows("s.tar", after("GNU.sparse.major", b"1", &picture), &[], &["sparse file"]);
    assert_rows("s.tar", after("comment", &vec![b'x'; 2 << 20], &picture), &[], &["tar header"]);

    let mut link = tar::Header::new_gnu();
    link.set_path("a.txt").unwrap();
    link.set_entry_type(tar::EntryType::Link);
    link.set_size(0);
    link.set_cksum();
    let linked = [link.as_bytes(), &picture[..]].concat();
    assert_rows("s.tar", linked, &["txt"], &["`txt`: the member is a link"]);
    let latin = tar_of([("a.png", image(0, 99)), ("a.txt", vec![0xe9])]);
    assert_rows("s.tar", latin, &["txt"], &["not text in UTF-8"]);
}
