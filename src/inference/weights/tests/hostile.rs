//! Tests of files that are hostile, damaged, or more than plain weights.

use std::os::unix::fs::FileExt as _;

use dlc_types::Rng;
use test_support::checkpoints::{Member, STATE_DICT, bombs, dict, members, tensor, text, zip};

use super::write;
use crate::{Bomb, Unsupported, WeightsError, list_pickle};

#[track_caller]
fn refusal(bytes: &[u8]) -> WeightsError {
    list_pickle(write(bytes).path()).expect_err("the file is refused")
}

#[track_caller]
fn assert_unsupported(bytes: &[u8], reason: &str) {
    let error = refusal(bytes);
    assert!(matches!(error, WeightsError::Unsupported(_)), "{reason}: {error}");
    assert!(error.to_string().contains(reason), "{reason}: {error}");
}

fn replace(bytes: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let start = bytes.windows(old.len()).position(|window| window == old).expect("found");
    [&bytes[..start], new, &bytes[start + old.len()..]].concat()
}

#[test]
fn a_pickle_that_calls_os_system_runs_nothing() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let witness = directory.path().join("witness");
    let command = text(&format!("touch {}", witness.display()));
    for import in [&b"cos\nsystem\n"[..], b"\x8c\x02os\x8c\x06system\x93"] {
        let pickle = dict(&[("a", &[import, &command, b"\x85R"].concat())]);
        assert_unsupported(&zip(&members(&pickle)), "imports \"os.system\"");
        assert!(matches!(refusal(&pickle), WeightsError::Unsupported(Unsupported::NotZip)));
    }
    assert!(!witness.exists());
}

#[test]
fn a_bomb_is_refused_or_left_to_the_exporter() {
    for (description, bytes) in bombs() {
        let error = refusal(&bytes);
        let is_expected = match error {
            // Nothing is decompressed here, and the exporter's memory has a limit.
            WeightsError::Unsupported(_) => description.contains("compressed"),
            WeightsError::Damaged => description.contains("overlapping"),
            _ => matches!(error, WeightsError::Bomb(_)),
        };
        assert!(is_expected, "{description}: {error}");
    }
}

#[test]
fn the_memo_copies_nothing() {
    // Each tuple holds the previous tuple twice, so a copy of the last one has 2^250 leaves.
    let mut doubling = b"\x80\x04N\x94".to_vec();
    for index in 0..250 {
        doubling.extend([b'h', index, 0x86, 0x94]);
    }
    doubling.push(b'.');
    assert_unsupported(&zip(&members(&doubling)), "other than a dict");
    assert_unsupported(&zip(&members(b"\x80\x02}r\xff\xff\xff\xff.")), "consecutively");
    assert_unsupported(&zip(&members(b"\x80\x04}\x94\x8c\x01ah\0s.")), "not a tensor");
}

#[test]
fn a_pickle_of_more_than_plain_weights_is_unsupported() {
    let plain = tensor(0, &[6], &[1]);
    let integers = replace(&plain, b"Float", b"Int");
    let negated = replace(&plain, b")RtR", b")R}\x8c\x03neg\x88stR");
    let cases = [
        (dict(&[("a", &plain), ("a", &plain)]), "the same name"),
        (dict(&[("a", &plain), ("b", &integers)]), "two types"),
        (dict(&[("a", &negated)]), "arguments"),
        (dict(&[("a", b"}")]), "not a tensor"),
        (dict(&[("a", b"]")]), "opcode 0x5d"),
        (dict(&[("a", &tensor(5, &[6], &[-1]))]), "natural number"),
        (dict(&[("a", &tensor(0, &[1; 17], &[1; 17]))]), "too many dimensions"),
        (dict(&[("a", &replace(&plain, &text("0"), &text("A")))]), "not a number"),
        (dict(&vec![("a", &plain[..]); 20_001]), "too many tensors"),
        (dict(&[(&"a".repeat(1025), &plain)]), "too long"),
        (b"\x80\x04}}\x8c\x05itemsNsb.".to_vec(), "attribute"),
    ];
    for (pickle, reason) in cases {
        assert_unsupported(&zip(&members(&pickle)), reason);
    }
}

#[test]
fn an_archive_that_pytorch_could_read_differently_is_unsupported() {
    let plain = members(&dict(&[]));
    let cases = [
        (Member::stored("archive/data/0", b""), "ambiguous"),
        (Member::stored("archive/DATA.pkl", b""), "ambiguous"),
        (Member::stored("archive/ByteOrder", b"big"), "ambiguous"),
        (Member::stored("ARCHIVE/data.pkl", b""), "common directory"),
        (Member::stored("archive/byteorder", b"big"), "little-endian"),
        (Member::stored("archive/constants.pkl", b""), "TorchScript"),
        (Member::stored("archive/.data/version", b"6\n"), "version"),
        (Member::zeros("archive/data/1", 1), "uncompressed"),
    ];
    for (member, reason) in cases {
        assert_unsupported(&zip(&[&plain[..], &[member]].concat()), reason);
    }
    assert_unsupported(&[&zip(&plain)[..], b"more"].concat(), "outside its members");
}

#[test]
fn an_archive_with_two_different_directories_is_unsupported() {
    let mut archive = zip(&members(&dict(&[])));
    let record = archive.len() - 98;
    let last_header = record - 46 - "archive/data/0".len();
    // The classic directory takes the zip64 record and its locator for a member's comment.
    archive[last_header + 32] = 76;
    // The zip64 directory has one member less.
    archive[record + 32] -= 1;
    assert_unsupported(&archive, "outside its members");
}

#[test]
fn a_pickle_that_contradicts_itself_or_its_storage_is_damaged() {
    let plain = tensor(0, &[6], &[1]);
    let values = [
        tensor(1, &[6], &[1]),
        tensor(i64::MAX, &[2], &[i64::MAX]),
        tensor(0, &[4, 4], &[i64::MAX, i64::MAX]),
        tensor(0, &[i64::MAX, i64::MAX], &[0, 0]),
        replace(&plain, b"K\x06t", b"K\x07t"),
        replace(&plain, &text("0"), &text("1")),
        b"(\x85".to_vec(),
        b"h\x07".to_vec(),
        b"\x95\x02\0\0\0\0\0\0\0M\0\0".to_vec(),
    ];
    for value in values {
        let error = refusal(&zip(&members(&dict(&[("a", &value)]))));
        assert!(matches!(error, WeightsError::Damaged), "{}: {error}", value.escape_ascii());
    }
}

#[test]
fn a_zero_stride_cannot_exhaust_memory() {
    let huge = tensor(0, &[1 << 20, 1 << 40], &[0, 0]);
    let file = write(&zip(&members(&dict(&[("a", &huge)]))));
    let tensors = list_pickle(file.path()).expect("valid");
    assert!(matches!(tensors["a"].read_floats(), Err(WeightsError::Bomb(Bomb::Repetition(_)))));
    assert!(matches!(tensors["a"].read_row(0), Err(WeightsError::Bomb(Bomb::Repetition(_)))));
}

#[test]
fn each_truncation_is_damage() {
    let file = write(STATE_DICT);
    for length in (0..STATE_DICT.len() as u64).rev() {
        file.as_file().set_len(length).expect("truncated");
        let result = list_pickle(file.path());
        assert!(matches!(result, Err(WeightsError::Damaged)), "{length} bytes: {result:?}");
    }
}

#[test]
fn mutated_files_cause_no_panic() {
    let file = write(STATE_DICT);
    let mut rng = Rng::new(149);
    let mut accepted = 0;
    for _ in 0..5000 {
        let mut bytes = STATE_DICT.to_vec();
        for _ in 0..=rng.below(3) {
            let index = rng.below(bytes.len() as u64) as usize;
            let choices = [0, 0xff, bytes[index].wrapping_add(1), rng.next_u64() as u8];
            bytes[index] = choices[rng.below(4) as usize];
        }
        file.as_file().write_all_at(&bytes, 0).expect("written");
        let Ok(tensors) = list_pickle(file.path()) else { continue };
        accepted += 1;
        for tensor in tensors.values().filter(|tensor| tensor.is_float()) {
            let count: u64 = tensor.shape().iter().product();
            assert_eq!(tensor.read_floats().expect("listed").len() as u64, 4 * count);
            let _ = tensor.read_row(1);
        }
    }
    assert!((500..4500).contains(&accepted), "{accepted} files were accepted");
}
