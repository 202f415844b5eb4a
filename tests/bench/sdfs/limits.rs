//! The limits: what plain file operations need on this disk. [`clear`] removes their files.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use crate::time;

/// Seconds to write and sync four copies of `source` in parallel.
pub fn four_copies(dir: &Path, source: &Path) -> f64 {
    time(|| {
        std::thread::scope(|scope| {
            for number in 0..4 {
                scope.spawn(move || {
                    let to = dir.join(format!("limit-{number}"));
                    std::fs::copy(source, &to).expect("copied");
                    File::open(&to).and_then(|it| it.sync_all()).expect("synced");
                });
            }
        });
    })
}

/// Seconds to copy `source` from the page cache, without a sync, and to compute its digest.
pub fn copy_and_hash(dir: &Path, source: &Path) -> f64 {
    let to = dir.join("limit-7");
    time(|| {
        std::fs::copy(source, &to).expect("copied");
        let mut hasher = blake3::Hasher::new();
        let mut file = File::open(&to).expect("opened");
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer).expect("read") {
                0 => break,
                count => hasher.update(&buffer[..count]),
            };
        }
        hasher.finalize();
    })
}

/// The same for all files in `folder`, one after the other.
pub fn copy_folder(dir: &Path, folder: &Path) -> f64 {
    let to = dir.join("limit-7");
    std::fs::create_dir_all(&to).expect("made");
    time(|| {
        for entry in std::fs::read_dir(folder).expect("listed") {
            let entry = entry.expect("listed");
            let content = std::fs::read(entry.path()).expect("read");
            blake3::hash(&content);
            std::fs::write(to.join(entry.file_name()), content).expect("written");
        }
    })
}

/// Time to write `count` files in each of `copies` folders in parallel, with one `syncfs` at the
/// end.
pub fn small_files(dir: &Path, count: usize, bytes: usize, copies: usize) -> Duration {
    let seconds = time(|| {
        std::thread::scope(|scope| {
            for number in 0..copies {
                scope.spawn(move || {
                    let folder = dir.join(format!("limit-{number}"));
                    std::fs::create_dir_all(&folder).expect("made");
                    let content = vec![7; bytes];
                    for file in 0..count {
                        let mut file = File::create(folder.join(file.to_string())).expect("made");
                        file.write_all(&content).expect("written");
                    }
                });
            }
        });
        let opened = File::open(dir).expect("opened");
        rustix::fs::syncfs(&opened).expect("synced");
    });
    Duration::from_secs_f64(seconds)
}

/// Removes what the other functions wrote into `dir`.
pub fn clear(dir: &Path) {
    for number in 0..8 {
        let path = dir.join(format!("limit-{number}"));
        let _ = std::fs::remove_file(&path);
        let _ = std::fs::remove_dir_all(&path);
    }
}
