//! What a path selects: shards in directories, hidden names, ranges, limits and refused tables.

use std::num::NonZero;

use dlc_protocol::selection::Format;

use super::*;

impl Tree {
    /// Creates empty files below `share`.
    fn with_files(paths: &[&str]) -> Tree {
        let tree = Tree::with_images(&[]);
        paths.iter().for_each(|path| tree.write(&format!("share/{path}"), b""));
        tree
    }

    fn selected(&self, path: &str) -> Vec<String> {
        let entries = self.source(path).detect_format().unwrap().entries(None).unwrap().flatten();
        let files = entries.filter(|entry| matches!(entry.kind, EntryKind::File(_)));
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
    for (glob, gaps) in [
        ("a{0..2}/*.tar", &["a1!", "a2!"][..]),
        ("{a,b}{0..0}/{0..1}.tar", &["b0/0.tar!"]),
        ("{a0/{0..2},c/{0..1}}.tar", &["a0/2.tar!", "c/{0..1}.tar!"]),
        ("a0/{0..1}.{tar,tgz}", &[]),
        ("{a0/1,b0/0,b0/1}.tar", &["b0/0.tar!"]),
        ("{a0,c}/*.tar", &[]),
    ] {
        assert_eq!(tree.inputs(&format!("share/{glob}"), None), gaps, "{glob}");
    }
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
