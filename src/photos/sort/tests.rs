//! Tests of `--sort-into` on a real file system: repeated runs, user edits, and a damaged index.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::time::SystemTime;

use dlc_client::images::files::{self, SORT_RECORD_FILE};
use tempfile::TempDir;

use super::folder_names::folder_name;
use super::*;
use crate::keywords::{KeywordTarget, KeywordWriter};

/// A temporary photo folder. Its subfolder `sorted` is the output folder.
struct Library(TempDir);

impl Library {
    /// Creates `files`, each with its own path as its content.
    fn new(files: &[&str]) -> Library {
        let library = Library(tempfile::tempdir().expect("made"));
        files.iter().for_each(|file| library.write(file, file));
        library
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(path, content).expect("written");
    }

    fn rename(&self, old: &str, new: &str) {
        std::fs::create_dir_all(self.path(new).parent().expect("a folder")).expect("made");
        std::fs::rename(self.path(old), self.path(new)).expect("renamed");
    }

    /// Sorts with fake predictions. Each file gets the label of the first `(fragment, label)` pair
    /// whose fragment is in its path, or an error if there is none. `animals>dog` is the label
    /// `dog` in the group `animals`.
    fn sort(&self, labels: &[(&str, &str)], placement: Placement) -> Result<usize, PhotoError> {
        let folder = [self.0.path().to_path_buf()];
        let sorted = OutputFolder::open(&self.path("sorted"), &[], placement)?;
        let found = files::find(&folder)?;
        let predictions: Vec<_> = found
            .iter()
            .map(|file| {
                let file = file.path.strip_prefix(self.0.path()).expect("inside");
                let file = file.display().to_string();
                let index = labels.iter().position(|(path, _)| file.contains(path))?;
                let (group, label) = labels[index].1.split_once('>').unzip();
                let label = label.unwrap_or(labels[index].1);
                // Earlier pairs get higher probabilities.
                Some((group, (label.into(), 1.0 / (1 + index) as f32)))
            })
            .collect();
        let classified = found.iter().zip(&predictions).map(|(file, prediction)| ClassifiedImage {
            file,
            prediction: prediction.as_ref().map(|it| &it.1).ok_or("it is broken"),
            group: prediction.as_ref().and_then(|it| it.0),
        });
        sorted.sort(&classified.collect::<Vec<_>>(), &Interruptible::begin())
    }

    /// Returns the path and content of each file in the output folder.
    fn output(&self) -> Vec<(String, String)> {
        let files = WalkDir::new(self.path("sorted")).min_depth(2).sort_by_file_name();
        let read = |file: walkdir::DirEntry| {
            let name = file.path().strip_prefix(self.path("sorted")).expect("inside");
            let content = std::fs::read_to_string(file.path()).expect("read");
            (name.display().to_string(), content)
        };
        files.into_iter().flatten().filter(|it| !it.file_type().is_dir()).map(read).collect()
    }

    /// Returns the folders in the output folder, at any depth.
    fn folders(&self) -> Vec<String> {
        let entries = WalkDir::new(self.path("sorted")).min_depth(1).sort_by_file_name();
        let name = |folder: walkdir::DirEntry| {
            folder.path().strip_prefix(self.path("sorted")).expect("inside").display().to_string()
        };
        entries.into_iter().flatten().filter(|it| it.file_type().is_dir()).map(name).collect()
    }

    fn assert_output(&self, expected: &[(&str, &str)]) {
        let expected = expected.iter().map(|(a, b)| (a.to_string(), b.to_string()));
        assert_eq!(self.output(), expected.collect::<Vec<_>>());
    }
}

#[test]
fn photos_with_the_same_name_are_copied_once_and_follow_their_label() {
    let library = Library::new(&["day1/IMG_1.jpg", "day2/IMG_1.jpg", "day3/IMG_2.jpg"]);
    library.write("other/IMG_1.jpg", "day1/IMG_1.jpg");
    let old = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let original = library.path("day1/IMG_1.jpg");
    let file = File::options().write(true).open(&original).expect("there");
    file.set_modified(old).expect("set");
    file.set_permissions(Permissions::from_mode(0o640)).expect("set");
    for _ in 0..2 {
        library.sort(&[("IMG", "rose")], Placement::Copy).expect("sorted");
        library.assert_output(&[
            ("rose/IMG_1-2.jpg", "day2/IMG_1.jpg"),
            ("rose/IMG_1.jpg", "day1/IMG_1.jpg"),
            ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
        ]);
    }
    let copy = library.path("sorted/rose/IMG_1.jpg");
    assert!(!is_linked(&original, &copy).expect("there"));
    let metadata = copy.metadata().expect("there");
    assert_eq!(metadata.modified().expect("known"), old);
    assert_eq!(metadata.mode() & 0o777, 0o640);

    let labels = [("day2", "tulip"), ("IMG", "rose")];
    library.sort(&labels, Placement::Copy).expect("sorted");
    library.assert_output(&[
        ("rose/IMG_1.jpg", "day1/IMG_1.jpg"),
        ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
        ("tulip/IMG_1.jpg", "day2/IMG_1.jpg"),
    ]);
    library.sort(&[("IMG", "rose")], Placement::Copy).expect("sorted");
    assert!(!library.path("sorted/tulip").exists(), "it is empty");
    // The whole tree is moved, and one original is replaced.
    library.write("day3/IMG_2.jpg", "cropped");
    let moved = Library(tempfile::tempdir().expect("made"));
    for name in ["day1", "day2", "day3", "sorted"] {
        std::fs::rename(library.path(name), moved.path(name)).expect("moved");
    }
    moved.sort(&[("IMG", "flower")], Placement::Copy).expect("sorted");
    moved.assert_output(&[
        ("flower/IMG_1-2.jpg", "day2/IMG_1.jpg"),
        ("flower/IMG_1.jpg", "day1/IMG_1.jpg"),
        ("flower/IMG_2.jpg", "cropped"),
        ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
    ]);
    moved.rename("day1", "Rome/first day");
    let labels = [("Rome", "church"), ("IMG", "flower")];
    moved.sort(&labels, Placement::Copy).expect("sorted");
    moved.assert_output(&[
        ("church/IMG_1.jpg", "day1/IMG_1.jpg"),
        ("flower/IMG_1-2.jpg", "day2/IMG_1.jpg"),
        ("flower/IMG_2.jpg", "cropped"),
        ("rose/IMG_2.jpg", "day3/IMG_2.jpg"),
    ]);
}

#[test]
fn companion_files_stay_together() {
    let library = Library::new(&[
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
    library.sort(&labels, Placement::Copy).expect("sorted");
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
    library.assert_output(&expected);
    // With `--keywords`, a new label also changes the sidecar.
    library.write("a/DSC_1.JPG.xmp", "daisy");
    library.write("b/DSC_1.xmp", "new");
    library.sort(&[("DSC", "daisy")], Placement::Copy).expect("sorted");
    let daisies = [
        ("daisy/DSC_1-2.NEF", "b/DSC_1.NEF"),
        ("daisy/DSC_1-2.xmp", "new"),
        ("daisy/DSC_1.JPG", "a/DSC_1.JPG"),
        ("daisy/DSC_1.JPG.xmp", "daisy"),
        ("daisy/DSC_1.NEF", "a/DSC_1.NEF"),
        ("daisy/DSC_1.xmp", "a/DSC_1.xmp"),
    ];
    let expected = [&expected[..1], &daisies, &expected[1..5], &expected[10..]].concat();
    library.assert_output(&expected);
}

#[test]
fn user_edits_in_the_output_folder_are_preserved() {
    let library = Library::new(&["1.jpg", "2.jpg", "3.jpg", "4.jpg", "5.jpg"]);
    library.write("sorted/rose/5.jpg", "mine");
    library.sort(&[("", "rose")], Placement::Copy).expect("sorted");
    library.write("sorted/rose/1.jpg", "cropped");
    std::fs::remove_file(library.path("sorted/rose/2.jpg")).expect("there");
    library.rename("sorted/rose/3.jpg", "sorted/best/3.jpg");
    library.write("sorted/rose/4.jpg.xmp", "edits of darktable");
    library.sort(&[("", "tulip")], Placement::Copy).expect("sorted");
    library.assert_output(&[
        ("best/3.jpg", "3.jpg"),
        ("rose/1.jpg", "cropped"),
        ("rose/4.jpg", "4.jpg"),
        ("rose/4.jpg.xmp", "edits of darktable"),
        ("rose/5.jpg", "mine"),
        ("tulip/5.jpg", "5.jpg"),
    ]);
    // The user deletes all label folders, but not the index, which is hidden.
    for folder in ["best", "rose", "tulip"] {
        std::fs::remove_dir_all(library.path("sorted").join(folder)).expect("there");
    }
    library.sort(&[("", "rose")], Placement::Copy).expect("sorted");
    assert_eq!(library.output().len(), 5);
}

#[test]
fn a_lost_or_corrupt_index_causes_no_duplicates() {
    let library = Library::new(&["a/1.jpg", "a/1.jpg.xmp", "b/1.jpg", "outside"]);
    library.sort(&[("jpg", "rose")], Placement::Copy).expect("sorted");
    let expected = library.output();
    let outside = library.path("outside").display().to_string();
    let half =
        std::fs::read_to_string(library.path("sorted").join(SORT_RECORD_FILE)).expect("there");
    let half = &half[..half.len() / 2];
    for damaged in ["", "\0\u{fffd}\n\"", half, &format!("../outside,a/1.jpg\n{outside},b/1.jpg")] {
        library.write("sorted/.dlc-sorted.csv", damaged);
        library.sort(&[("jpg", "rose")], Placement::Copy).expect("sorted");
        assert_eq!(library.output(), expected, "{damaged}");
        assert!(library.path("outside").exists());
    }
    library.sort(&[("jpg", "tulip")], Placement::Copy).expect("sorted");
    let moved = expected.into_iter();
    let moved = moved.map(|(path, content)| (path.replace("rose", "tulip"), content));
    assert_eq!(library.output(), moved.collect::<Vec<_>>());
}

#[test]
fn links_are_created_only_on_request() {
    let library = Library::new(&["a.jpg", "inner/b.jpg"]);
    symlink("inner/b.jpg", library.path("link.jpg")).expect("made");
    for placement in [Placement::Link, Placement::Copy, Placement::Link] {
        library.sort(&[("", "rose")], placement).expect("sorted");
        library.assert_output(&[
            ("rose/a.jpg", "a.jpg"),
            ("rose/b.jpg", "inner/b.jpg"),
            ("rose/link.jpg", "inner/b.jpg"),
        ]);
        for name in ["a.jpg", "link.jpg"] {
            let copy = library.path("sorted/rose").join(name);
            let is_link = is_linked(&library.path(name), &copy).expect("there");
            assert_eq!(is_link, placement == Placement::Link, "{name}");
        }
    }
}

#[test]
fn insufficient_space_is_detected_before_copying() {
    let library = Library::new(&["a.jpg"]);
    let large = File::create(library.path("b.jpg")).expect("made");
    // A sparse file, which takes no space itself.
    large.set_len(1 << 43).expect("sparse files are supported");
    if file_ops::can_reflink(&library.path("b.jpg"), library.0.path()) {
        return test_support::skipped("this file system supports reflinks");
    }
    let error = library.sort(&[("", "rose")], Placement::Copy).expect_err("not enough space");
    assert!(error.to_string().contains("--link"), "{error}");
    library.assert_output(&[]);
    library.sort(&[("b", "rose")], Placement::Link).expect("links fit");
}

#[test]
fn only_one_command_sorts_into_a_folder() {
    let library = Library::new(&["a.jpg"]);
    let first = OutputFolder::open(&library.path("sorted"), &[], Placement::Copy).expect("open");
    let error = library.sort(&[("", "rose")], Placement::Copy).expect_err("busy");
    assert!(error.to_string().contains("another command"), "{error}");
    drop(first);
    library.sort(&[("", "rose")], Placement::Copy).expect("sorted");
    let inside = [library.path("sorted/rose/a.jpg")];
    let error = OutputFolder::open(&library.path("sorted"), &inside, Placement::Copy).err();
    assert!(error.expect("refused").to_string().contains("choose another folder"));
}

#[test]
fn labels_become_portable_folder_names() {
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
    let library = Library::new(&["1.jpg", "2.jpg"]);
    let labels = [("1.jpg", "cardigan"), ("2.jpg", "Cardigan")];
    for labels in [&labels[..], &labels[1..]] {
        library.sort(labels, Placement::Copy).expect("sorted");
        library.assert_output(&[("Cardigan-2/2.jpg", "2.jpg"), ("cardigan/1.jpg", "1.jpg")]);
    }
}

#[test]
fn a_respelled_label_keeps_its_folder() {
    let library = Library::new(&["1.jpg"]);
    for label in ["pets>dog", "pets>Dog", "Pets>Dog", "Pets>Dog", "pets>dog"] {
        library.sort(&[("", label)], Placement::Copy).expect("sorted");
        library.assert_output(&[("pets/dog/1.jpg", "1.jpg")]);
    }
}

#[test]
fn the_copy_of_a_lost_sidecar_is_deleted_only_if_it_has_nothing_but_our_keywords() {
    for (label, placement) in
        [("dog", Placement::Copy), ("puppy", Placement::Copy), ("puppy", Placement::Link)]
    {
        let library = Library::new(&["1.png", "2.png", "3.png", "3.xmp"]);
        let writer = KeywordWriter::new(KeywordTarget::Beside, &[library.path("")]);
        for photo in ["1.png", "2.png"] {
            writer.write(&library.path(photo), &["dog"]).expect("written");
        }
        library.sort(&[("png", "dog")], placement).expect("sorted");
        let edited = std::fs::read_to_string(library.path("2.png.xmp")).expect("there");
        let edited = edited.replace(">dog<", ">Rex<");
        library.write("sorted/dog/2.png.xmp", &edited);
        for sidecar in ["1.png.xmp", "2.png.xmp", "3.xmp"] {
            std::fs::remove_file(library.path(sidecar)).expect("there");
        }
        for label in [label, "not sure"] {
            assert_eq!(library.sort(&[("png", label)], placement).expect("sorted"), 0);
            assert_eq!(library.folders(), [label]);
            library.assert_output(&[
                (&format!("{label}/1.png"), "1.png"),
                (&format!("{label}/2.png"), "2.png"),
                (&format!("{label}/2.png.xmp"), &edited),
                (&format!("{label}/3.png"), "3.png"),
                (&format!("{label}/3.xmp"), "3.xmp"),
            ]);
        }
    }
}

/// Cameras reuse file names after the card is erased.
#[test]
fn a_reused_file_name_overwrites_nothing() {
    let library = Library::new(&["card/1.jpg", "card/1.jpg.xmp"]);
    library.sort(&[("1.jpg", "daisy")], Placement::Copy).expect("sorted");
    std::fs::remove_file(library.path("card/1.jpg.xmp")).expect("there");
    library.write("card/1.jpg", "the next day");
    for _ in 0..2 {
        library.sort(&[("1.jpg", "daisy")], Placement::Copy).expect("sorted");
        library.assert_output(&[
            ("daisy/1-2.jpg", "the next day"),
            ("daisy/1.jpg", "card/1.jpg"),
            ("daisy/1.jpg.xmp", "card/1.jpg.xmp"),
        ]);
    }
}

#[test]
fn copies_follow_their_group_and_label_and_leave_no_empty_folder() {
    let library = Library::new(&["1.jpg", "1.jpg.xmp"]);
    for (label, folders) in [
        ("dog", &["dog"][..]),
        ("animals>dog", &["animals", "animals/dog"]),
        ("animals>cat", &["animals", "animals/cat"]),
        ("pets>cat", &["pets", "pets/cat"]),
        ("pets", &["pets"]),
        ("pets>pets", &["pets", "pets/pets"]),
        ("..>a/b", &["_", "_/a_b"]),
        ("not sure", &["not sure"]),
    ] {
        library.sort(&[("jpg", label)], Placement::Copy).expect("sorted");
        assert_eq!(library.folders(), folders);
        let copy = format!("{}/1.jpg", folders[folders.len() - 1]);
        library.assert_output(&[(&copy, "1.jpg"), (&format!("{copy}.xmp"), "1.jpg.xmp")]);
    }
}

#[test]
fn companions_go_to_the_group_of_their_best_label() {
    let library = Library::new(&["1.JPG", "1.NEF", "2.JPG", "2.NEF"]);
    let labels = [("1.JPG", "animals>dog"), ("2.NEF", "mine"), ("", "plants>rose")];
    library.sort(&labels, Placement::Copy).expect("sorted");
    assert_eq!(library.folders(), ["animals", "animals/dog", "mine"]);
}

#[test]
fn a_label_with_the_name_of_a_group_keeps_its_own_photos() {
    let library = Library::new(&["1.jpg", "2.jpg", "dog.jpg"]);
    let labels = [("1.jpg", "animals>dog"), ("2.jpg", "Animals>dog"), ("dog.jpg", "animals")];
    for _ in 0..2 {
        library.sort(&labels, Placement::Copy).expect("sorted");
        library.assert_output(&[
            ("Animals-2/dog/2.jpg", "2.jpg"),
            ("animals/dog/1.jpg", "1.jpg"),
            ("animals/dog.jpg", "dog.jpg"),
        ]);
    }
    // The folder `animals/dog` must not make `animals/dog.jpg` look as if the user had edited it.
    library.sort(&[("dog.jpg", "Animals")], Placement::Copy).expect("sorted");
    assert_eq!(library.output()[1], ("Animals-2/dog.jpg".into(), "dog.jpg".into()));
}

#[test]
fn user_edits_in_a_group_are_preserved() {
    let library = Library::new(&["1.jpg", "2.jpg", "3.jpg", "4.jpg", "5.jpg"]);
    library.write("sorted/animals/dog/4.jpg", "mine");
    library.write("sorted/animals/dog/5.jpg/notes", "a folder of mine");
    library.sort(&[("", "animals>dog")], Placement::Copy).expect("sorted");
    library.write("sorted/animals/dog/1.jpg", "cropped");
    library.write("sorted/animals/dog/2.jpg.xmp", "edits of darktable");
    library.rename("sorted/animals/dog/3.jpg", "sorted/animals/3.jpg");
    library.sort(&[("", "pets>cat")], Placement::Copy).expect("sorted");
    library.assert_output(&[
        ("animals/3.jpg", "3.jpg"),
        ("animals/dog/1.jpg", "cropped"),
        ("animals/dog/2.jpg", "2.jpg"),
        ("animals/dog/2.jpg.xmp", "edits of darktable"),
        ("animals/dog/4.jpg", "mine"),
        ("animals/dog/5.jpg/notes", "a folder of mine"),
        ("pets/cat/4.jpg", "4.jpg"),
        ("pets/cat/5.jpg", "5.jpg"),
    ]);
}

#[test]
fn the_index_accepts_only_copies_in_the_folder_of_a_label() {
    let library = Library::new(&["sorted/a/1.jpg"]);
    let copies = ["a/1.jpg", "a/b/1.jpg", "1.jpg", "a/b/c/1.jpg", "a/../1.jpg", "/a/1.jpg"];
    let rows = copies.map(|copy| format!("{copy},{copy}\n"));
    library.write("sorted/.dlc-sorted.csv", &rows.concat());
    let index = index::read(&library.path("sorted")).expect("read");
    assert_eq!(index.into_keys().collect::<Vec<_>>(), ["a/1.jpg", "a/b/1.jpg"].map(PathBuf::from));
}

#[test]
fn the_folders_of_group_and_label_get_the_owner_of_the_output_folder() {
    let library = Library::new(&["1.jpg"]);
    if chown(library.path(""), Some(65_534), Some(65_534)).is_err() {
        return test_support::skipped("only root can change a file's owner");
    }
    library.sort(&[("", "animals>dog")], Placement::Copy).expect("sorted");
    for folder in ["sorted/animals", "sorted/animals/dog"] {
        assert_eq!(library.path(folder).metadata().expect("there").uid(), 65_534, "{folder}");
    }
}
