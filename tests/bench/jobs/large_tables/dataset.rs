//! Datasets of any size that need little disk, because they consist of links.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use test_support::embeddings::{tar_of, write_images};

/// The number of loose files in each directory.
const DIRECTORY_FILES_MAX: usize = 1_000;
/// One in this many files or shards is deleted, which is 0.2 %.
const DELETION_STEP: usize = 500;

/// How the images of a dataset are stored.
#[derive(Clone, Copy)]
pub(super) enum Layout {
    /// Tar archives, each with this many images.
    Shards {
        rows: usize,
    },
    Files,
}

impl Layout {
    pub(super) fn name(self) -> &'static str {
        match self {
            Layout::Shards { .. } => "shards",
            Layout::Files => "files",
        }
    }
}

/// A directory of links, which all lead to the same shard or the same directory of images.
pub(super) struct Dataset {
    layout: Layout,
    root: PathBuf,
    links: Vec<PathBuf>,
    /// The images behind each link.
    images: Vec<PathBuf>,
}

impl Dataset {
    pub(super) fn write(share: &Path, layout: Layout, rows: usize) -> Dataset {
        let (image_count, target, extension) = match layout {
            Layout::Shards { rows } => (rows, "../shard", ".tar"),
            Layout::Files => (rows.min(DIRECTORY_FILES_MAX), "../images", ""),
        };
        assert!(rows.is_multiple_of(image_count), "ROWS must be a multiple of 100,000");
        let images = write_images(&share.join("images"), image_count);
        fs::write(share.join("shard"), tar_of(images.iter())).expect("write the shard");
        let root = share.join("dataset");
        fs::create_dir(&root).expect("create the directory");
        let mut links = Vec::new();
        for number in 0..rows / image_count {
            let link = root.join(format!("{number}{extension}"));
            symlink(target, &link).expect("create the link");
            links.push(link);
        }
        Dataset { layout, root, links, images }
    }

    /// Returns the number of inputs before any deletion.
    pub(super) fn rows(&self) -> usize {
        self.links.len() * self.images.len()
    }

    /// Returns the dataset as `infer` takes it.
    pub(super) fn argument(&self) -> String {
        match self.layout {
            Layout::Shards { .. } => format!("{}/*.tar", self.root.display()),
            Layout::Files => self.root.display().to_string(),
        }
    }

    /// Deletes 0.2 % of the shards or files, rounded up, and returns how many inputs are gone.
    pub(super) fn delete_some(&self) -> usize {
        let (paths, inputs_per_path) = match self.layout {
            Layout::Shards { .. } => (&self.links, self.images.len()),
            Layout::Files => (&self.images, self.links.len()),
        };
        for path in paths.iter().step_by(DELETION_STEP) {
            fs::remove_file(path).expect("delete the file");
        }
        paths.len().div_ceil(DELETION_STEP) * inputs_per_path
    }
}
