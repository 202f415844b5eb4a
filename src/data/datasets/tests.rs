//! Tests on real directories: listing, labels and witnesses.

mod selection;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use dlc_storage::{Entry, EntryKind, RootError, Shares, Store};
use dlc_types::source::listing::{Access, Cursor, PAGE_INPUTS_MAX};
use dlc_types::source::omissions::Group;
use dlc_types::source::selection::{Selection, split_glob};
use tempfile::TempDir;

use super::*;

const PNG: &[u8] = b"\x89PNG\r\n\x1a\n";

/// A temporary directory whose subdirectories `share` and `second` are readable, as with `--share`.
struct Tree(TempDir);

impl Tree {
    fn with_images(paths: &[&str]) -> Tree {
        let tree = Tree(tempfile::tempdir().unwrap());
        paths.iter().for_each(|path| tree.write(path, PNG));
        tree
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, content: &[u8]) {
        fs::create_dir_all(self.at(path).parent().unwrap()).unwrap();
        fs::write(self.at(path), content).unwrap();
    }

    /// Creates a link with an absolute target.
    fn link(&self, path: &str, target: &str) {
        symlink(self.at(target), self.at(path)).unwrap();
    }

    fn shares(&self) -> Shares {
        Shares::new(&[self.at("share"), self.at("second")], &[]).unwrap()
    }

    fn try_root(&self, path: &str) -> Result<Arc<dyn Store>, RootError> {
        self.shares().store(self.at(path).to_str().unwrap())
    }

    fn root(&self, path: &str) -> Arc<dyn Store> {
        self.try_root(path).unwrap()
    }

    fn source(&self, path: &str) -> Source {
        let (root, glob) = split_glob(path);
        let selection = Selection { glob, ..Selection::default() };
        let root = self.at(root.trim_end_matches('/'));
        Source::open(&self.shares(), root.to_str().unwrap(), selection.into()).unwrap()
    }

    fn listing(&self, path: &str, cursor: Option<Cursor>) -> Listing {
        Listing::new(self.source(path), cursor.unwrap_or_default()).unwrap()
    }

    /// Returns the key of each input of a job, followed by `!` if it gets an error row.
    fn inputs(&self, path: &str, after: Option<&str>) -> Vec<String> {
        let cursor = after.map(|path| Cursor::at(path.as_bytes().into()));
        let files = self.listing(path, cursor).next_page().unwrap().files.into_iter();
        files.map(|file| file.key + if file.locator.is_err() { "!" } else { "" }).collect()
    }

    /// Returns each local entry's path, followed by its error or by why it is skipped.
    fn local_entries(&self, path: &str) -> Vec<String> {
        let describe = |entry: Result<Entry, RootError>| match entry.unwrap() {
            Entry { path, kind: EntryKind::File(..) } => path.to_string(),
            Entry { path, kind } => format!("{path} {kind:?}"),
        };
        local_images(&self.at(path)).unwrap().map(describe).collect()
    }
}

#[test]
fn a_walk_has_one_order_and_resumes_after_any_path() {
    let expected = ["a2/x.png", "a2/y/1.png", "a2.png", "a10.png", "b/no extension", "c.NEF"];
    let tree = Tree::with_images(&["share/.hidden.png", "share/@eaDir/a.png"]);
    expected.iter().for_each(|path| tree.write(&format!("share/{path}"), PNG));
    for path in ["share/notes", "share/c.NEF"] {
        tree.write(path, b"text");
    }
    assert_eq!(tree.inputs("share", None), expected);
    for (index, after) in expected.into_iter().enumerate() {
        assert_eq!(tree.inputs("share", Some(after)), expected[index + 1..]);
    }
    assert_eq!(tree.inputs("share", Some("a2/xx deleted/a.png")), expected[1..]);
    assert_eq!(tree.inputs("share", Some("a2")), expected[2..], "an unreadable directory");
}

#[test]
fn a_glob_selects_files_and_reports_what_may_hide_some() {
    let tree =
        Tree::with_images(&["share/a.png", "share/x1/a.png", "share/x1/b.jpg", "share/y/a.png"]);
    tree.write("share/x2/deep/a.png", PNG);
    tree.link("share/x3", "missing");
    tree.link("share/y2", "missing");
    assert_eq!(tree.inputs("share/x*/*.png", None), ["x1/a.png", "x3!"]);
    assert_eq!(tree.inputs("share/x[12]/", None), ["x1/a.png", "x1/b.jpg", "x2/deep/a.png"]);
    assert_eq!(tree.inputs("share/?*/a.png", Some("x3")), ["y/a.png", "y2!"]);
    let skipped = tree.listing("share/x1*", None).next_page().unwrap().findings.skipped;
    assert!(skipped.others.groups()[0].cause.contains("end the glob with a slash"));
}

#[test]
fn links_are_followed_once_and_never_silently_lost() {
    let tree = Tree::with_images(&[
        "share/root/real/a.png",
        "share/root/.store/h.png",
        "share/other/b.png",
        "second/c.png",
        "secret/d.png",
    ]);
    for (path, target) in [
        ("root/alias", "share/root/real"),
        ("root/broken", "nowhere"),
        ("root/broken.png", "nowhere"),
        ("root/broken.txt", "nowhere"),
        ("root/escape", "secret"),
        ("root/escape.png", "secret/d.png"),
        ("root/file.png", "second/c.png"),
        ("root/hidden", "share/root/.store"),
        ("root/one", "share/other"),
        ("root/two", "share/other"),
        ("root/up", "share"),
        ("other/nested", "second"),
        ("other/self", "share/other"),
    ] {
        tree.link(&format!("share/{path}"), target);
    }
    let expected = [
        "broken!",
        "broken.png!",
        "escape!",
        "escape.png!",
        "file.png",
        "hidden/h.png",
        "one/b.png",
        "one/nested!",
        "real/a.png",
        "two/b.png",
        "two/nested!",
    ];
    assert_eq!(tree.inputs("share/root", None), expected);
    assert_eq!(tree.inputs("share/root", Some("one/b.png")), expected[7..]);
    let expected = [
        ".store Skipped(Hidden)",
        "alias Skipped(RedundantLink)",
        "broken Failed(Missing)",
        "broken.png Failed(Missing)",
        "broken.txt Skipped(Unusable(Missing))",
        "escape/d.png",
        "escape.png",
        "file.png",
        "hidden/h.png",
        "one/b.png",
        "one/nested Failed(NestedLink)",
        "one/self Skipped(RedundantLink)",
        "real/a.png",
        "two/b.png",
        "two/nested Failed(NestedLink)",
        "two/self Skipped(RedundantLink)",
        "up Skipped(RedundantLink)",
    ];
    assert_eq!(tree.local_entries("share/root"), expected);
}

#[test]
fn a_table_of_labels_may_be_larger_than_one_read() {
    let tree = Tree::with_images(&[]);
    let padding = "x".repeat(1 << 20);
    let rows: String = (0..9).map(|row| format!("{row}.png,{padding},label{row}\n")).collect();
    tree.write("share/labels.csv", format!("file,padding,label\n{rows}").as_bytes());
    let labels = Labels::load(tree.root("share")).unwrap();
    (0..9)
        .for_each(|row| assert_eq!(labels.get(&format!("{row}.png")), Some(format!("label{row}"))));
}

#[test]
fn skips_are_counted_once_wherever_a_listing_resumes() {
    let tree = Tree::with_images(&["share/.hidden.png", "share/b.png"]);
    for path in ["share/a.DCM", "share/c.dcm", "share/labels.csv", "share/mount point/.keep"] {
        tree.write(path, b"file,label");
    }
    let listing = |after| tree.listing("share", after);
    let first = listing(None).repeat_page(1).unwrap();
    let rest = listing(first.findings.next).next_page().unwrap();
    assert_eq!((first.files.len(), first.findings.skipped.total()), (1, 2));
    assert_eq!((rest.files.len(), rest.findings.skipped.total(), rest.findings.next), (0, 2, None));
    let files = listing(None).next_page().unwrap().findings.skipped.files;
    let expected = Group { cause: ".dcm".into(), count: 2, example: "a.DCM".into() };
    assert_eq!(files.groups(), [&expected]);
    assert!(tree.local_entries("share").contains(&"mount point Skipped(EmptyDirectory)".into()));
}

#[test]
fn labels_come_from_the_table_or_else_from_subdirectories() {
    let tree = Tree::with_images(&["share/cat/x/a.png"]);
    let labels = |paths: [&str; 3]| {
        let labels = Labels::load(tree.root("share")).unwrap();
        paths.map(|path| labels.get(path).unwrap_or_else(|| "none".into()))
    };
    assert_eq!(labels(["cat/x/a.png", "dog/b.png", "c.png"]), ["cat", "dog", "none"]);
    let table = "\u{feff}label,size,file\r\n tiger ,1,./cat/x/a.png\r\n,2,dog/b.png\r\nx,3,\"c,\"";
    tree.write("share/labels.csv", table.as_bytes());
    assert_eq!(labels(["cat/x/a.png", "dog/b.png", "c,"]), ["tiger", "none", "x"]);
    let error = |table: &[u8]| {
        tree.write("share/labels.csv", table);
        Labels::load(tree.root("share")).unwrap_err()
    };
    assert!(error(b"file,class\n").to_string().contains("no column `label`"));
    assert!(error(b"file,label\na\n").to_string().contains("line 2 has another number"));
    assert!(error(b"file,label\n\xe9,a\n").to_string().contains("line 2 is not valid UTF-8"));
    assert!(matches!(error(b"file,label\na,\"x\ny\"\n"), LabelsError::InvalidLabel(2)));
    let unmatched = error(b"file,label\nshare/cat/x/a.png,cat\n");
    assert!(matches!(unmatched, LabelsError::Unmatched { image, .. } if image == "cat/x/a.png"));
    let twice = error(b"file,label\na,x\na,x\n./a,y\n");
    assert!(matches!(twice, LabelsError::Contradictory { line: 4, .. }), "{twice}");
}

#[test]
fn splits_are_no_classes() {
    let labels = |paths: &[&str]| {
        let tree = Tree::with_images(&[]);
        paths.iter().for_each(|path| tree.write(&format!("share/{path}"), PNG));
        let labels = Labels::load(tree.root("share")).unwrap();
        Vec::from_iter(paths.iter().map(|path| labels.get(path).unwrap_or_else(|| "none".into())))
    };
    let splits = ["train/cat/a.png", "Val2017/dog/x/a.png", "seg_test/a.png"];
    assert_eq!(labels(&splits), ["cat", "dog", "none"]);
    assert_eq!(labels(&["cat/train/a.png", "dog/test/a.png"]), ["cat", "dog"]);
    assert_eq!(labels(&["bus/day/a.png", "train/day/a.png"]), ["bus", "train"]);
}

#[test]
fn pages_cover_each_input_once() {
    let tree = Tree::with_images(&[]);
    (0..101).for_each(|number| tree.write(&format!("second/{number}.png"), PNG));
    fs::create_dir(tree.at("share")).unwrap();
    (0..100).for_each(|number| tree.link(&format!("share/{number}"), "second"));
    let mut listing = tree.listing("share", None);
    let mut files = Vec::new();
    loop {
        let page = listing.next_page().unwrap();
        assert!(page.files.len() <= PAGE_INPUTS_MAX);
        assert_eq!(page.findings.survey.is_none(), !files.is_empty());
        files.extend(page.files);
        if page.findings.next.is_none() {
            break;
        }
        listing = tree.listing("share", page.findings.next);
    }
    let names = files.iter().map(|file| (file.key.clone(), file.truth.clone().unwrap()));
    let directory =
        |number| (0..101).map(move |file| (format!("{number}/{file}.png"), format!("{number}")));
    assert!(names.eq((0..100).flat_map(directory)));
}

#[test]
fn witnesses_tolerate_changed_files_but_not_another_directory() {
    let tree = Tree::with_images(&[]);
    let write = |path: &str, content: &[u8]| {
        tree.write(path, content);
        fs::File::open(tree.at(path)).unwrap().set_modified(UNIX_EPOCH).unwrap();
    };
    write("share/a.png", b"a");
    write("share/b.png", b"b");
    let root = tree.root("share");
    let listed =
        tree.listing("share", None).next_page().unwrap().findings.survey.unwrap().witnesses;
    let verify = || witnesses::verify(&*root, &listed);
    write("share/b.png", b"x");
    assert!(matches!(verify(), Err(RootError::Different(..))));
    write("share/b.png", b"longer");
    assert_eq!(verify(), Ok(Access::Ready));
    fs::remove_file(tree.at("share/a.png")).unwrap();
    assert!(matches!(verify(), Ok(Access::Unconfirmed(_))));
}

#[test]
fn a_fingerprint_tells_another_directory_from_the_same_one() {
    let tree = Tree::with_images(&["share/a/1.png", "share/b/1.png", "share/b/2.png"]);
    tree.link("share/same", "share/a");
    let fingerprint = |path| witnesses::fingerprint(&tree.source(path)).unwrap();
    assert_eq!(fingerprint("share/a"), fingerprint("share/same"));
    assert_ne!(fingerprint("share/a"), fingerprint("share/b"));
}
