//! Tests on real directories: reading, and confinement to the shares.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use dlc_types::source::listing::{FilePart, FileStamp, RelativePath};
use rustix::fs::{CWD, FileType, Mode};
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
}

fn relative(path: &str) -> RelativePath {
    RelativePath(path.as_bytes().into())
}

fn locate(store: &dyn Store, path: &str) -> Result<FilePart, SourceError> {
    Ok(FilePart::whole(relative(path), store.stamp(&relative(path))?))
}

fn read(store: &dyn Store, path: &str) -> Result<Vec<u8>, SourceError> {
    // Only the read itself may refuse the path.
    let stamp = store.stamp(&relative(path)).unwrap_or(FileStamp { bytes: 1, revision: 0 });
    store.read(&FilePart::whole(relative(path), stamp))
}

#[test]
fn a_range_is_read_only_from_the_file_that_was_listed() {
    let tree = Tree::with_images(&[]);
    tree.write("share/shard", b"0123456789");
    let store = tree.root("share");
    let file = locate(&*store, "shard").unwrap();
    for (offset, length, expected) in
        [(0, 2, "01"), (3, 4, "3456"), (8, u64::MAX, "89"), (11, 1, "")]
    {
        assert_eq!(store.read(&file.part(offset, length)).unwrap(), expected.as_bytes());
    }
    fs::File::open(tree.at("share/shard")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    assert_eq!(store.read(&file.part(3, 4)), Err(FileError::Changed.into()));
}

#[test]
fn only_regular_files_below_a_share_are_read() {
    let tree = Tree::with_images(&["share/a.png", "share/root/b.png", "second/c.png", "out/d.png"]);
    tree.link("share/root/absolute", "share/a.png");
    tree.link("share/root/second", "second");
    tree.link("share/root/out", "out");
    symlink("../a.png", tree.at("share/root/relative")).unwrap();
    rustix::fs::mknodat(CWD, tree.at("share/root/pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    let root = tree.root("share/root");
    for path in ["b.png", "absolute", "relative", "second/c.png"] {
        assert_eq!(read(&*root, path).as_deref(), Ok(PNG), "{path}");
    }
    for path in ["out/d.png", "../../out/d.png", tree.at("out/d.png").to_str().unwrap()] {
        assert_eq!(read(&*root, path), Err(FileError::LeavesShares.into()), "{path}");
    }
    assert_eq!(read(&*root, "pipe"), Err(FileError::NotRegular.into()));
    for path in ["out", "share/root/out", "share/.."] {
        let error = tree.try_root(path).err();
        assert!(matches!(error, Some(RootError::NotShared(_))), "{path}: {error:?}");
    }
}

#[test]
fn a_lost_root_is_told_from_a_lost_or_changed_file() {
    let tree = Tree::with_images(&["share/a.png", "share/b/c.png"]);
    let root = tree.root("share");
    assert_eq!(read(&*root, "none.png"), Err(FileError::Missing.into()));
    let file = locate(&*root, "a.png").unwrap();
    fs::File::open(tree.at("share/a.png")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    assert_eq!(root.read(&file), Err(FileError::Changed.into()));
    let mut walk = tree.root("share").list(None, None).unwrap();
    assert!(walk.next().unwrap().is_ok());
    fs::remove_dir_all(tree.at("share")).unwrap();
    tree.write("share/not mounted", b"");
    let replaced = RootError::Replaced(tree.at("share"));
    assert_eq!(read(&*root, "a.png"), Err(replaced.clone().into()));
    assert_eq!(walk.collect::<Vec<_>>(), [Err(replaced)]);
}

#[test]
fn a_share_never_contains_a_private_path() {
    let tree = Tree::with_images(&["home/keys/key", "home/photos/a.png"]);
    tree.link("alias", "home");
    let private = [tree.at("alias/keys/key"), tree.at("run/not yet")];
    let share = |path: &Path| Shares::new(&[path.into()], &private);
    for path in ["home", "alias", "home/keys", "run", "home/photos/..", "/"] {
        assert!(matches!(share(&tree.at(path)), Err(ShareError::Private { .. })), "{path}");
    }
    assert_eq!(share(&tree.at("alias/photos")).unwrap().paths().len(), 2, "with its real path");
    let shares = share(&tree.at("later")).unwrap();
    tree.link("later", "home");
    let store = shares.store(tree.at("later/photos").to_str().unwrap());
    assert!(matches!(store, Err(RootError::Share(_))));
}
