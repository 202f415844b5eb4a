//! What other users of the machine can plant in a directory that everyone can write.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};

use tempfile::TempDir;
use test_support::onnx::columns;

use crate::custom_models::draw_bars;
use crate::standalone::{dlc, text};

const OTHER_USER: Option<u32> = Some(54_321);

/// Returns a home with a model, images and the public directory `public`, or `None` without root.
fn home() -> Option<TempDir> {
    if !rustix::process::geteuid().is_root() {
        test_support::skipped("only root can create the files of another user");
        return None;
    }
    let home = tempfile::tempdir().unwrap();
    draw_bars(&home.path().join("bars"));
    fs::write(home.path().join("m.onnx"), columns(3, 4)).unwrap();
    fs::create_dir(home.path().join("public")).unwrap();
    fs::set_permissions(home.path().join("public"), Permissions::from_mode(0o1777)).unwrap();
    Some(home)
}

#[test]
fn no_output_follows_a_link_of_another_user() {
    let Some(home) = home() else { return };
    let at = |name: &str| home.path().join(name);
    fs::create_dir(at("private")).unwrap();
    fs::write(at("empty"), "").unwrap();
    for (link, target) in [("public/rows.csv", "../empty"), ("public/table", "../private")] {
        symlink(target, at(link)).unwrap();
        lchown(at(link), OTHER_USER, None).unwrap();
    }
    let infer = |out| {
        let arguments = ["infer", "m.onnx", "bars", "--task", "classification", "--out", out];
        dlc(home.path(), &arguments).output().unwrap()
    };
    for out in ["public/rows.csv", "public/table/", "public/table/new/", "public/table/rows.csv"] {
        let output = infer(out);
        assert!(text(&output.stderr).contains("is a link of another user"), "{out}: {output:?}");
    }
    fs::create_dir(at("public/theirs")).unwrap();
    symlink("../../empty", at("public/theirs/rows.csv")).unwrap();
    for entry in ["public/theirs", "public/theirs/rows.csv"] {
        lchown(at(entry), OTHER_USER, None).unwrap();
    }
    let mut inside = dlc(home.path(), &["infer", "../../m.onnx", "../../bars", "--out=rows.csv"]);
    let output = inside.current_dir(at("public/theirs")).output().unwrap();
    assert!(text(&output.stderr).contains("is a link of another user"), "{output:?}");
    assert_eq!(fs::read_dir(at("private")).unwrap().count(), 0);
    assert_eq!(fs::read(at("empty")).unwrap(), b"");

    symlink("../private", at("public/own")).unwrap();
    assert!(infer("public/own/new/").status.success());
    assert!(at("private/new/_manifest.json").exists());
}

#[test]
fn no_library_is_loaded_from_the_cache_of_another_user() {
    let Some(home) = home() else { return };
    let cache = home.path().join("public");
    fs::create_dir_all(cache.join("dlc/gpu/cuda")).unwrap();
    lchown(cache.join("dlc"), OTHER_USER, None).unwrap();
    let mut command = dlc(home.path(), &["infer", "m.onnx", "bars", "--device=cuda", "--out=-"]);
    let output =
        command.env("XDG_CACHE_HOME", &cache).env_remove("DLC_GPU_LIBRARIES").output().unwrap();
    assert!(text(&output.stderr).contains("dlc belongs to another user"), "{output:?}");
}
