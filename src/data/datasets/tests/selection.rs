//! What a path selects: shards in directories, hidden names, ranges, limits and refused tables.

use std::num::NonZero;

use dlc_storage::SourceError;
use dlc_types::source::listing::RelativePath;
use dlc_types::source::selection::Format;

use super::*;

fn relative(path: &str) -> RelativePath {
    RelativePath(path.as_bytes().into())
}

impl Tree {
    /// Creates empty files below `share`.
    fn with_files(paths: &[&str]) -> Tree {
        let tree = Tree::with_images(&[]);
        paths.iter().for_each(|path| tree.write(&format!("share/{path}"), b""));
        tree
    }

    fn selected(&self, path: &str) -> Vec<String> {
        let entries = self.source(path).detect_format().unwrap().entries(None).unwrap().flatten();
        let files = entries.filter(|entry| matches!(entry.kind, EntryKind::File(..)));
        files.map(|entry| entry.path.to_string()).collect()
    }

    fn refusal(&self, path: &str) -> Option<String> {
        let listing = Listing::new(self.source(path), Cursor::default());
        let page = listing.and_then(|mut listing| listing.repeat_page(PAGE_INPUTS_MAX));
        page.err().map(|error| error.to_string())
    }
}

#[test]
fn a_directory_without_images_is_read_as_its_one_kind_of_shards() {
    let others = ["README.txt", "0_stats.json", "stats.csv", "code.zip", "_temporary/a.csv"];
    let tree = Tree::with_files(&[&["0.tar", "x/1.tar.gz"][..], &others].concat());
    assert_eq!(tree.selected("share"), ["0.tar", "x/1.tar.gz"]);
    assert_eq!(tree.selected("share/0*"), ["0.tar"]);
    let findings = tree.listing("share", None).next_page().unwrap().findings;
    assert_eq!(findings.survey.unwrap().selection.format(), Format::Tar);
    assert_eq!(findings.skipped.total(), others.len() as u64);
    tree.write("share/x/1.csv.gz", b"");
    assert!(tree.refusal("share").unwrap().contains("'*.tar' or '**/*.csv.gz'"));
    tree.write("share/x/_DSC0001.JPG", PNG);
    assert_eq!(tree.selected("share"), ["x/_DSC0001.JPG"]);
}

#[test]
fn a_linked_directory_is_read_if_its_target_is_not() {
    let tree = Tree::with_files(&["v1/0.tar", "_old/1.tar"]);
    tree.link("share/train", "share/v1");
    tree.link("share/val", "share/_old");
    assert_eq!(tree.selected("share/{train,val}/*.tar"), ["train/0.tar", "val/1.tar"]);
    assert_eq!(tree.selected("share"), ["v1/0.tar", "val/1.tar"]);
}

#[test]
fn what_spark_hides_is_read_only_if_it_is_named() {
    let tree = Tree::with_files(&[
        "t.csv/_x=1/a.csv",
        "t.csv/_temporary/b.csv",
        "t.csv/_c.csv",
        "t.csv/.d.csv",
        "t.csv/notes.md",
    ]);
    for path in ["share", "share/t.csv", "share/*.csv", "share/**/*.csv"] {
        assert_eq!(tree.selected(path), ["t.csv/_x=1/a.csv"], "{path}");
    }
    assert_eq!(tree.selected("share/t.csv/_temporary"), ["b.csv"]);
    assert_eq!(tree.selected("share/*/_c.csv"), ["t.csv/_c.csv"]);
    assert_eq!(tree.selected("share/t.csv/.d.csv"), [".d.csv"]);
}

#[test]
fn a_table_with_a_log_is_refused_however_it_is_reached() {
    for (log, kind) in [
        ("t/_delta_log/0.json", "Delta"),
        ("t/.hoodie/hoodie.properties", "Hudi"),
        ("t/metadata/v1.metadata.json", "Iceberg"),
    ] {
        let tree =
            Tree::with_files(&["a/0.parquet", "a/metadata/0.json", "t/data/x=1/0.parquet", log]);
        tree.link("second", "share/t/data");
        for path in ["share", "share/t", "share/**/*.parquet", "share/t/data/x=1", "second"] {
            assert!(tree.refusal(path).unwrap().contains(kind), "{path}");
        }
        assert_eq!(tree.refusal("share/a"), None);
    }
}

#[test]
fn each_series_of_a_range_must_be_complete() {
    let tree = Tree::with_files(&["a0/0.tar", "a0/1.tar", "a1/.keep", "b0/1.tar"]);
    // A gap is a part of the glob that matches no file. It gets an error row, which `!` marks.
    for (glob, gaps) in [
        ("a{0..2}/*.tar", &["a1!", "a2!"][..]),
        ("{a,b}{0..0}/{0..1}.tar", &["b0/0.tar!"]),
        ("{a0/{0..2},c/{0..1}}.tar", &["a0/2.tar!", "c/{0..1}.tar!"]),
        ("a0/{0..1}.{tar,tgz}", &[]),
        ("{a0/1,b0/0,b0/1}.tar", &["b0/0.tar!"]),
        ("{a{0..0}/0,c}.tar", &["c.tar!"]),
        ("a{0..0}/{0,x}.tar", &["a{0..0}/x.tar!"]),
    ] {
        assert_eq!(tree.inputs(&format!("share/{glob}"), None), gaps, "{glob}");
    }
}

#[test]
fn each_alternative_must_match_an_input_unless_it_is_an_extension() {
    let shards = ["train/0.tar", "train/_1.tar", "val/0.tar", "val/0.txt", "empty/.keep"];
    let images = ["pets/cats/1.png", "pets/cats/1_b.png", "pets/dogs/2.jpg", "pets/a,b/3.png"];
    let tree = Tree::with_files(&[&shards[..], &images].concat());
    for (glob, gaps) in [
        ("{train,val}/*.tar", &[][..]),
        ("{train,valid}/*.tar", &["valid/*.tar"]),
        ("{train,empty}/", &["empty/**"]),
        ("{train,val}/*.txt", &["train/*.txt"]),
        ("*/{0,_1,2}.tar", &["*/2.tar"]),
        ("{train/0,v{al,x}/[0{]}.tar", &["vx/[0{].tar"]),
        ("**/{cats,owls}/*.{jpg,png}", &["**/owls/*.{jpg,png}"]),
        (r"pets/{cats,a\,b,owls}", &["owls"]),
        ("pets/{cats,dogs}/{1,2}*", &[]),
        ("pets/*/*.{png,webp,svg}", &[]),
        ("pets/{**/*.jpg,**/*.jpeg}", &[]),
        ("train/*.tar{,.gz}", &[]),
        ("pets/cats/1{,_b,_c}.png", &["1_c.png"]),
    ] {
        let inputs = tree.inputs(&format!("share/{glob}"), None);
        let found = Vec::from_iter(inputs.iter().filter_map(|key| key.strip_suffix('!')));
        assert_eq!(found, gaps, "{glob}");
    }
}

#[test]
fn an_alternative_is_found_behind_many_inputs() {
    let tree = Tree::with_files(&["b/0.png"]);
    (0..300).for_each(|number| tree.write(&format!("share/a/{number}.png"), b""));
    assert_eq!(tree.inputs("share/{a,b,c}/*.png", None)[..2], ["c/*.png!", "a/0.png"]);
}

#[test]
fn directories_that_are_spelled_out_need_no_final_slash() {
    let tree = Tree::with_files(&["a/cats/x/1.png", "a/dogs/2.png", "a/owls/3.png", "a/4.png"]);
    assert_eq!(tree.selected("share/a/{cats,dogs}"), ["cats/x/1.png", "dogs/2.png"]);
    assert_eq!(tree.selected("share/*/owls"), ["a/owls/3.png"]);
    assert_eq!(tree.selected("share/a/*"), ["4.png"]);
}

/// Returns the format of a directory with this many `images`, and with these other `files`.
fn detect(images: usize, files: &[(&str, Vec<u8>)]) -> Result<Format, RootError> {
    let formats = ["0-first", "z-last"].map(|directory| {
        let tree = Tree::with_files(&[]);
        files.iter().for_each(|(name, content)| tree.write(&format!("share/{name}"), content));
        (0..images).for_each(|number| tree.write(&format!("share/{directory}/{number}.png"), PNG));
        tree.source("share").detect_format().map(|source| source.format())
    });
    let [first, last] = formats;
    assert_eq!(first.as_ref().ok(), last.as_ref().ok(), "the order of the listing matters");
    first
}

/// Returns an archive of the images with these `numbers`.
fn archive(numbers: std::ops::Range<usize>) -> Vec<u8> {
    crate::shards::tests::tar_of(numbers.map(|number| (format!("{number}.png"), PNG.into())))
}

/// Returns a text list of 50 image addresses that begin with `start`.
fn list(start: &str) -> Vec<u8> {
    String::from_iter((0..50).map(|number| format!("{start}{number}.jpg\n"))).into()
}

#[test]
fn stray_images_do_not_hide_shards() {
    let two = [("a.tar", archive(100..130)), ("b.tar", archive(130..160))];
    assert_eq!(detect(1, &two[..1]), Ok(Format::Tar));
    assert_eq!(detect(10, &two), Ok(Format::Tar));
    let unclear = detect(11, &two).unwrap_err().to_string();
    assert!(unclear.contains("'**/*.png' or '*.tar'"), "{unclear}");
    let urls = [("a.csv", list("https://host/a")), ("b.csv", list("https://host/b"))];
    assert_eq!(detect(3, &urls), Ok(Format::Csv));

    let tree = Tree::with_images(&["share/preview.png"]);
    tree.write("share/a.tar", &two[0].1);
    let skipped = tree.listing("share", None).next_page().unwrap().findings.skipped;
    let group = skipped.others.groups()[0];
    assert!(group.cause.contains("beside shards") && group.example == "preview.png", "{group:?}");
}

#[test]
fn backups_and_tables_do_not_hide_photographs() {
    let large = archive(1_000..1_200);
    for (images, files) in [
        (3, vec![("backup.tar", large.clone())]),
        (3, vec![("backup.tar", large.clone()), ("code.tar", archive(0..0))]),
        (5, ["1.tar", "2.tar", "3.tar"].map(|name| (name, archive(0..5))).into()),
        (1, vec![("train.csv", list("a")), ("test.csv", list("b")), ("bad.tar", vec![1; 999])]),
        (101, vec![("a.tar", large.clone()), ("b.tar", large.clone())]),
    ] {
        assert_eq!(detect(images, &files), Ok(Format::Images), "{images}: {}", files[0].0);
    }
}

#[test]
fn a_missing_entry_names_the_path_that_was_tried_without_its_secrets() {
    let tree = Tree::with_images(&["share/a.png"]);
    let error = |entry: &str| {
        let address = crate::address::resolve(tree.at("share/list.txt").to_str().unwrap(), entry);
        let read = |address: String| tree.shares().read_address(&address);
        address.map_err(SourceError::from).and_then(read).unwrap_err().to_string()
    };
    let missing = error("images/b c.png");
    assert!(missing.contains("share/images/b c.png") && missing.contains("relative"), "{missing}");
    assert!(error("a.png cat").contains("`path,label`"));
    for entry in ["host/a.png?sig=SECRET", "http:/me:SECRET@host/a.png", "//SECRET@host/a.png"] {
        assert!(!error(entry).contains("SECRET"), "{entry}");
    }
}

#[test]
fn a_class_number_after_a_path_is_its_label_unless_a_file_has_that_name() {
    let tree = Tree::with_images(&["share/odd.png 1"]);
    tree.write("share/list.txt", b"odd.png 1\nscan 2\na 3.png\na b.png 4\nc.JPEG\t-1\r\nd.png cat");
    let source = tree.source("share/list.txt");
    let cursor =
        tree.listing("share/list.txt", None).next_page().unwrap().findings.shards.remove(0);
    let files = list_shard(&source, &cursor, &[]).unwrap().page.files;
    let rows = files.into_iter().map(|file| file.key + "=" + &file.truth.unwrap_or_default());
    let expected = ["odd.png 1=", "scan 2=", "a 3.png=", "a b.png=4", "c.JPEG=-1", "d.png cat="];
    assert_eq!(Vec::from_iter(rows), expected);
}

#[test]
fn under_a_limit_a_gap_is_listed_in_its_place() {
    let tree = Tree::with_files(&["8.tar", "10.tar"]);
    let glob = Some("{8..11}.tar".into());
    let selection = Selection { glob, limit: NonZero::new(9), ..Selection::default() };
    let source = Source::local(&tree.at("share"), selection).unwrap();
    let mut next = Some(Cursor::default());
    let mut listed = Vec::new();
    while let Some(cursor) = next {
        let page = Listing::new(source.clone(), cursor).unwrap().next_page().unwrap();
        listed.extend(page.files.into_iter().map(|file| file.key));
        listed.extend(page.findings.shards.iter().map(|_| "shard".into()));
        next = page.findings.next;
    }
    assert_eq!(listed, ["shard", "9.tar", "shard", "11.tar"]);
}

#[test]
fn only_a_private_node_follows_links_out_of_its_root_and_never_to_a_text_list() {
    let tree = Tree::with_images(&["share/a.png", "blob"]);
    let root = tree.at("share");
    // A private node is the temporary node that `dlc infer` starts without a cluster.
    let private = Shares::of_private_node(std::slice::from_ref(&root)).unwrap();
    for (name, is_allowed) in
        [("b.png", true), ("b.tar", true), ("b.parquet", true), ("b.txt", false)]
    {
        tree.link(&format!("share/{name}"), "blob");
        let reads = |shares: &Shares| {
            let selection = Selection { glob: Some(name.into()), ..Selection::default() };
            let source = Source::open(shares, root.to_str().unwrap(), selection.into()).unwrap();
            source.store().stamp(&relative(name)).is_ok()
        };
        assert_eq!((reads(&private), reads(&tree.shares())), (is_allowed, false), "{name}");
    }
    tree.write("share/lists/a.csv", b"");
    tree.link("share/lists/b.csv", "blob");
    let lists = Source::open(&private, root.join("lists").to_str().unwrap(), Arc::default());
    assert!(lists.unwrap().detect_format().unwrap().store().stamp(&relative("b.csv")).is_err());
    let read = |name| private.read_address(root.join(name).to_str().unwrap());
    assert_eq!(read("b.png").unwrap(), PNG);
    let missing = read("c.png").unwrap_err();
    assert!(!private.is_final(&missing) && private.alone().is_final(&missing));
}

#[test]
fn each_page_has_the_size_of_the_shards_after_it() {
    let tree = Tree::with_files(&[]);
    (0..600).for_each(|number| tree.write(&format!("share/{number}.tar"), b"abc"));
    tree.write("share/notes.md", b"no shard");
    let mut listing = tree.listing("share/*.tar", None);
    let first = listing.next_page().unwrap().findings;
    // The first page allows the count little time, which a busy machine may exceed.
    assert!([None, Some(3 * 344)].contains(&first.unlisted_bytes));
    assert_eq!(listing.next_page().unwrap().findings.unlisted_bytes, Some(3 * 88));
    let other_node = tree.listing("share/*.tar", first.next).next_page().unwrap();
    assert_eq!(other_node.findings.unlisted_bytes, Some(3 * 88));
}
