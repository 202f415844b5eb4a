//! What other users of the machine can plant in a directory that everyone can write.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};
use std::path::Path;

use tempfile::TempDir;
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, TIMEOUT, wait_until};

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
    save_model(home.path().join("m.onnx"), columns(3, 4));
    fs::create_dir(home.path().join("public")).unwrap();
    fs::set_permissions(home.path().join("public"), Permissions::from_mode(0o1777)).unwrap();
    Some(home)
}

/// Creates another user's `link` to `target`.
fn plant(target: &Path, link: &Path) {
    symlink(target, link).unwrap();
    lchown(link, OTHER_USER, None).unwrap();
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

    // The owner of a link could point it at their own cache after the check.
    plant(home.path(), &cache.join("link"));
    let output = command.env("XDG_CACHE_HOME", cache.join("link")).output().unwrap();
    assert!(text(&output.stderr).contains("is a link of another user"), "{output:?}");
}

#[test]
fn a_node_writes_through_no_link_and_into_no_directory_of_another_user() {
    let Some(home) = home() else { return };
    let at = |name: &str| home.path().join(name);
    fs::create_dir(at("private")).unwrap();
    fs::write(at("private/file"), "secret").unwrap();
    fs::set_permissions(home.path(), Permissions::from_mode(0o1777)).unwrap();
    // The data directory of a node has the node's name.
    let mut cluster = Cluster::without_models(home.path());
    let mut assert_refused = |name: &str, reason: &str| {
        let log = at(&format!("{name}.log"));
        let _ = fs::remove_file(&log);
        // A node prints its address before it opens its directory.
        let _ = cluster.start_with(name, &["--join"]);
        wait_until(reason, TIMEOUT, || fs::read_to_string(&log).unwrap().contains(reason));
    };
    plant(&at("private"), &at("link"));
    assert_refused("link", "is a link of another user");
    fs::create_dir(at("theirs")).unwrap();
    lchown(at("theirs"), OTHER_USER, None).unwrap();
    assert_refused("theirs", "belongs to another user");

    // The data directory itself may be public, as an `emptyDir` of Kubernetes is.
    for (name, target) in
        [("lock", "private/new"), ("identity.new", "private/file"), ("incoming", "private")]
    {
        let link = at("public").join(name);
        let _ = fs::remove_file(&link);
        plant(&at(target), &link);
        assert_refused("public", &format!("{name} is a link of another user"));
        fs::remove_file(link).unwrap();
    }
    plant(&at("private/file"), &at("public/token"));
    cluster.start("public");
    wait_until("the tokens are written", TIMEOUT, || at("public/metrics-token").exists());
    assert_eq!(fs::read_to_string(at("private/file")).unwrap(), "secret");
    assert_eq!(fs::read_dir(at("private")).unwrap().count(), 1);
}
