//! Tests of `--sort-into` on a real file system: repeated runs, user edits, and a damaged index.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::SystemTime;

use dlc_client::images::files;
use tempfile::TempDir;

use super::labels::folder_name;
use super::*;

/// A temporary photo folder. Its subfolder `sorted` is the output folder.
struct Photographs(TempDir);

impl Photographs {
    /// Creates `files`, each with its own path as its content.
    fn new(files: &[&str]) -> Photographs {
        let made = Photographs(tempfile::tempdir().expect("made"));
        files.iter().for_each(|file| made.write(file, file));
        made
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.at(path);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(path, content).expect("written");
    }

    fn rename(&self, old: &str, new: &str) {
        std::fs::create_dir_all(self.at(new).parent().expect("a folder")).expect("made");
        std::fs::rename(self.at(old), self.at(new)).expect("renamed");
    }

    /// Sorts with fake predictions. Each file gets the label of the first `(fragment, label)` pair
    /// whose fragment is in its path, or an error if there is none.
    fn sort(&self, labels: &[(&str, &str)], has_links: bool) -> Result<usize, ClientError> {
        let folder = [self.0.path().to_path_buf()];
        let sorted = Sorted::open(&self.at("sorted"), &[], has_links)?;
        let found = files::find(&folder)?;
        let best: Vec<Option<(String, f32)>> = found
            .iter()
            .map(|file| {
                let file = file.path.strip_prefix(self.0.path()).expect("inside");
                let file = file.display().to_string();
                let place = labels.iter().position(|(path, _)| file.contains(path))?;
                // Earlier pairs get higher probabilities.
                Some((labels[place].1.into(), 1.0 / (1 + place) as f32))
            })
            .collect();
        let shown = found
            .iter()
            .zip(&best)
            .map(|(file, best)| Shown { file, best: best.as_ref().ok_or("it is broken") });
        sorted.sort(&shown.collect::<Vec<_>>(), &Interruptible::begin())
    }

    /// Returns the path and content of each file in the output folder.
    fn sorted(&self) -> Vec<(String, String)> {
        let files = WalkDir::new(self.at("sorted")).min_depth(2).sort_by_file_name();
        let read = |file: walkdir::DirEntry| {
            let name = file.path().strip_prefix(self.at("sorted")).expect("inside");
            let content = std::fs::read_to_string(file.path()).expect("read");
            (name.display().to_string(), content)
        };
        files.into_iter().flatten().map(read).collect()
    }

    fn check(&self, expected: &[(&str, &str)]) {
        let expected = expected.iter().map(|(a, b)| (a.to_string(), b.to_string()));
        assert_eq!(self.sorted(), expected.collect::<Vec<_>>());
    }
}

#[test]
fn photographs_with_one_name_arrive_once_and_move_with_their_label() {
    let photographs = Photographs::new(&["day1/IMG_1.jpg", "day2/IMG_1.jpg", "day3/IMG_2.jpg"]);
    photographs.write("other/IMG_1.jpg", "day1/IMG_1.jpg");
    let old = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let original = photographs.at("day1/IMG_1.jpg");
    let file = File::options().write(true).open(&original).expect("there");
    file.set_modified(old).expect("set");
    file.set_permissions(Permissions::from_mode(0o640)).expect("set");
    for _ in 0..2 {
        photographs.sort(&[("IMG", "rose")], false).expect("sorted");
        photographs.check(&[
            ("rose/IMG_1-2.jpg", "day2/IMG_1.jpg"),
            ("rose/IMG_1.jpg", "day1/IMG_1.jpg"),
            ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
        ]);
    }
    let copy = photographs.at("sorted/rose/IMG_1.jpg");
    assert!(!is_linked(&original, &copy).expect("there"));
    let metadata = copy.metadata().expect("there");
    assert_eq!(metadata.modified().expect("known"), old);
    assert_eq!(metadata.mode() & 0o777, 0o640);

    let labels = [("day2", "tulip"), ("IMG", "rose")];
    photographs.sort(&labels, false).expect("sorted");
    photographs.check(&[
        ("rose/IMG_1.jpg", "day1/IMG_1.jpg"),
        ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
        ("tulip/IMG_1.jpg", "day2/IMG_1.jpg"),
    ]);
    photographs.sort(&[("IMG", "rose")], false).expect("sorted");
    assert!(!photographs.at("sorted/tulip").exists(), "it is empty");
    // The whole tree is moved, and one original is replaced.
    photographs.write("day3/IMG_2.jpg", "cropped");
    let moved = Photographs(tempfile::tempdir().expect("made"));
    for name in ["day1", "day2", "day3", "sorted"] {
        std::fs::rename(photographs.at(name), moved.at(name)).expect("moved");
    }
    moved.sort(&[("IMG", "flower")], false).expect("sorted");
    moved.check(&[
        ("flower/IMG_1-2.jpg", "day2/IMG_1.jpg"),
        ("flower/IMG_1.jpg", "day1/IMG_1.jpg"),
        ("flower/IMG_2.jpg", "cropped"),
        ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
    ]);
    moved.rename("day1", "Rome/first day");
    let labels = [("Rome", "church"), ("IMG", "flower")];
    moved.sort(&labels, false).expect("sorted");
    moved.check(&[
        ("church/IMG_1.jpg", "day1/IMG_1.jpg"),
        ("flower/IMG_1-2.jpg", "day2/IMG_1.jpg"),
        ("flower/IMG_2.jpg", "cropped"),
        ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
    ]);
}

#[test]
fn all_files_of_a_photograph_stay_together() {
    let photographs = Photographs::new(&[
        "a/DSC_1.JPG",
        "a/DSC_1.JPG.xmp",
        "a/DSC_1.NEF",
        "a/DSC_1.xmp",
        "b/DSC_1.NEF",
        "b/broken.NEF",
        "b/broken.jpg",
        "b/cat.jpg",
        "b/cat.png",
        "b/cat.png.xmp",
        "b/dog.jpg",
        "b/dog.png",
        "b/film.mp4.xmp",
    ]);
    // The raw file has the more probable prediction.
    let labels = [
        ("a/DSC_1.NEF", "rose"),
        ("a/DSC_1.JPG", "tulip"),
        ("b/DSC_1.NEF", "rose"),
        ("broken.jpg", "rose"),
        ("cat.jpg", "cat"),
        ("cat.png", "dog"),
        ("dog", "dog"),
    ];
    photographs.sort(&labels, false).expect("sorted");
    let expected = [
        ("cat/cat.jpg", "b/cat.jpg"),
        ("dog/cat.png", "b/cat.png"),
        ("dog/cat.png.xmp", "b/cat.png.xmp"),
        ("dog/dog.jpg", "b/dog.jpg"),
        ("dog/dog.png", "b/dog.png"),
        ("rose/DSC_1-2.NEF", "b/DSC_1.NEF"),
        ("rose/DSC_1.JPG", "a/DSC_1.JPG"),
        ("rose/DSC_1.JPG.xmp", "a/DSC_1.JPG.xmp"),
        ("rose/DSC_1.NEF", "a/DSC_1.NEF"),
        ("rose/DSC_1.xmp", "a/DSC_1.xmp"),
        ("rose/broken.NEF", "b/broken.NEF"),
        ("rose/broken.jpg", "b/broken.jpg"),
    ];
    photographs.check(&expected);
    // With `--keywords`, a new label also changes the sidecar.
    photographs.write("a/DSC_1.JPG.xmp", "daisy");
    photographs.write("b/DSC_1.xmp", "new");
    photographs.sort(&[("DSC", "daisy")], false).expect("sorted");
    let daisies = [
        ("daisy/DSC_1-2.NEF", "b/DSC_1.NEF"),
        ("daisy/DSC_1-2.xmp", "new"),
        ("daisy/DSC_1.JPG", "a/DSC_1.JPG"),
        ("daisy/DSC_1.JPG.xmp", "daisy"),
        ("daisy/DSC_1.NEF", "a/DSC_1.NEF"),
        ("daisy/DSC_1.xmp", "a/DSC_1.xmp"),
    ];
    let expected = [&expected[..1], &daisies, &expected[1..5], &expected[10..]].concat();
    photographs.check(&expected);
}

#[test]
fn what_a_person_has_done_in_the_sorted_folder_stays() {
    let photographs = Photographs::new(&["1.jpg", "2.jpg", "3.jpg", "4.jpg", "5.jpg"]);
    photographs.write("sorted/rose/5.jpg", "mine");
    photographs.sort(&[("", "rose")], false).expect("sorted");
    photographs.write("sorted/rose/1.jpg", "cropped");
    std::fs::remove_file(photographs.at("sorted/rose/2.jpg")).expect("there");
    photographs.rename("sorted/rose/3.jpg", "sorted/best/3.jpg");
    photographs.write("sorted/rose/4.jpg.xmp", "edits of darktable");
    photographs.sort(&[("", "tulip")], false).expect("sorted");
    photographs.check(&[
        ("best/3.jpg", "3.jpg"),
        ("rose/1.jpg", "cropped"),
        ("rose/4.jpg", "4.jpg"),
        ("rose/4.jpg.xmp", "edits of darktable"),
        ("rose/5.jpg", "mine"),
        ("tulip/5.jpg", "5.jpg"),
    ]);
    // The user deletes all label folders, but not the index, which is hidden.
    for folder in ["best", "rose", "tulip"] {
        std::fs::remove_dir_all(photographs.at("sorted").join(folder)).expect("there");
    }
    photographs.sort(&[("", "rose")], false).expect("sorted");
    assert_eq!(photographs.sorted().len(), 5);
}

#[test]
fn a_lost_or_damaged_record_leads_to_no_second_copies() {
    let photographs = Photographs::new(&["a/1.jpg", "a/1.jpg.xmp", "b/1.jpg", "outside"]);
    photographs.sort(&[("jpg", "rose")], false).expect("sorted");
    let expected = photographs.sorted();
    let outside = photographs.at("outside").display().to_string();
    let half = std::fs::read_to_string(photographs.at("sorted").join(RECORD)).expect("there");
    let half = &half[..half.len() / 2];
    for damaged in ["", "\0\u{fffd}\n\"", half, &format!("../outside,a/1.jpg\n{outside},b/1.jpg")] {
        photographs.write("sorted/.dlc-sorted.csv", damaged);
        photographs.sort(&[("jpg", "rose")], false).expect("sorted");
        assert_eq!(photographs.sorted(), expected, "{damaged}");
        assert!(photographs.at("outside").exists());
    }
    photographs.sort(&[("jpg", "tulip")], false).expect("sorted");
    let moved = expected.into_iter();
    let moved = moved.map(|(path, content)| (path.replace("rose", "tulip"), content));
    assert_eq!(photographs.sorted(), moved.collect::<Vec<_>>());
}

#[test]
fn links_are_made_only_if_somebody_asks_for_them() {
    let photographs = Photographs::new(&["a.jpg", "inner/b.jpg"]);
    symlink("inner/b.jpg", photographs.at("link.jpg")).expect("made");
    for has_links in [true, false, true] {
        photographs.sort(&[("", "rose")], has_links).expect("sorted");
        photographs.check(&[
            ("rose/a.jpg", "a.jpg"),
            ("rose/b.jpg", "inner/b.jpg"),
            ("rose/link.jpg", "inner/b.jpg"),
        ]);
        for name in ["a.jpg", "link.jpg"] {
            let copy = photographs.at("sorted/rose").join(name);
            let is_link = is_linked(&photographs.at(name), &copy).expect("there");
            assert_eq!(is_link, has_links, "{name}");
        }
    }
}

#[test]
fn too_little_room_is_noticed_before_the_first_copy() {
    let photographs = Photographs::new(&["a.jpg"]);
    let large = File::create(photographs.at("b.jpg")).expect("made");
    // A sparse file, which takes no space itself.
    large.set_len(1 << 43).expect("sparse files are supported");
    if copies::shares_blocks(&photographs.at("b.jpg"), photographs.0.path()) {
        return test_support::skipped("this file system supports reflinks");
    }
    let error = photographs.sort(&[("", "rose")], false).expect_err("not enough space");
    assert!(error.to_string().contains("--link"), "{error}");
    photographs.check(&[]);
    photographs.sort(&[("b", "rose")], true).expect("links fit");
}

#[test]
fn only_one_command_sorts_into_a_folder() {
    let photographs = Photographs::new(&["a.jpg"]);
    let first = Sorted::open(&photographs.at("sorted"), &[], false).expect("open");
    let error = photographs.sort(&[("", "rose")], false).expect_err("busy");
    assert!(error.to_string().contains("another command"), "{error}");
    drop(first);
    photographs.sort(&[("", "rose")], false).expect("sorted");
    let inside = [photographs.at("sorted/rose/a.jpg")];
    let error = Sorted::open(&photographs.at("sorted"), &inside, false).err();
    assert!(error.expect("refused").to_string().contains("choose another folder"));
}

#[test]
fn labels_become_folders_on_every_disk() {
    for (label, folder) in [
        ("rose", "rose"),
        ("AC/DC: live?", "AC_DC_ live_"),
        (".hidden", "hidden"),
        ("St. Bernard ...", "St. Bernard"),
        ("..", "_"),
        ("", "_"),
        ("NUL", "NUL_"),
        ("com1.x", "com1.x_"),
        ("console", "console"),
    ] {
        assert_eq!(folder_name(label), folder);
    }
    assert_eq!(folder_name(&"ü".repeat(300)).len(), 240);
    let photographs = Photographs::new(&["1.jpg", "2.jpg"]);
    let labels = [("1.jpg", "cardigan"), ("2.jpg", "Cardigan")];
    for labels in [&labels[..], &labels[1..]] {
        photographs.sort(labels, false).expect("sorted");
        photographs.check(&[("Cardigan-2/2.jpg", "2.jpg"), ("cardigan/1.jpg", "1.jpg")]);
    }
}

/// Cameras reuse file names after the card is erased.
#[test]
fn another_photograph_with_the_same_name_replaces_nothing() {
    let photographs = Photographs::new(&["card/1.jpg", "card/1.jpg.xmp"]);
    photographs.sort(&[("1.jpg", "daisy")], false).expect("sorted");
    std::fs::remove_file(photographs.at("card/1.jpg.xmp")).expect("there");
    photographs.write("card/1.jpg", "the next day");
    for _ in 0..2 {
        photographs.sort(&[("1.jpg", "daisy")], false).expect("sorted");
        photographs.check(&[
            ("daisy/1-2.jpg", "the next day"),
            ("daisy/1.jpg", "card/1.jpg"),
            ("daisy/1.jpg.xmp", "card/1.jpg.xmp"),
        ]);
    }
}
