//! Tests the tokenizers without their sandbox. `tests/python/test_texts.py` tests that.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::*;

const START: u32 = 5;
const END: u32 = 6;

/// Returns the `tokenizer.json` of a CLIP that knows the words `a`, `b` and `ab`.
fn small_clip() -> Value {
    let added = |id: u32, content: &str| {
        json!({
            "id": id, "content": content, "special": true, "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false,
        })
    };
    json!({
        "added_tokens": [added(START, "<|startoftext|>"), added(END, "<|endoftext|>")],
        "model": {
            "vocab": {
                "a": 0, "b": 1, "a</w>": 2, "b</w>": 3, "ab</w>": 4, "<|startoftext|>": START,
                "<|endoftext|>": END,
            },
            "merges": ["a b</w>"],
        },
    })
}

fn encode_one(file: &Value, settings: Value, text: &str) -> Result<Vec<u32>, TokenizerError> {
    let [file, settings] = [file, &settings].map(Value::to_string);
    let files = Files::from([
        (JSON_FILE, file.as_bytes().into()),
        (SETTINGS_FILE, settings.as_bytes().into()),
    ]);
    let request = Request {
        default_class: "CLIPTokenizer".into(),
        length: Length::AtMost(5),
        texts: vec![text.into()],
    };
    Ok(encode(&files, &request)?.remove(0))
}

#[test]
fn a_class_brings_its_own_rules_and_keeps_the_end_of_a_truncated_text() {
    let file = small_clip();
    assert_eq!(encode_one(&file, json!({}), " AB\tb"), Ok(vec![START, 4, 3, END]));
    assert_eq!(encode_one(&file, json!({}), "a a a a a"), Ok(vec![START, 2, 2, 2, END]));
    assert_eq!(encode_one(&file, json!({"model_max_length": 3}), "b a"), Ok(vec![START, 3, END]));
}

#[test]
fn a_setting_that_may_change_the_tokens_is_left_to_transformers() {
    for settings in [
        json!({"tokenizer_class": "BertTokenizer"}),
        json!({"add_prefix_space": true}),
        json!({"split_special_tokens": true}),
        json!({"truncation_side": "left"}),
        json!({"pad_token": "!"}),
        json!({"additional_special_tokens": ["<style>"]}),
    ] {
        let result = encode_one(&small_clip(), settings.clone(), "a");
        assert!(matches!(result, Err(TokenizerError::Unsupported(_))), "{settings}: {result:?}");
    }
}

#[test]
fn a_rule_that_the_class_lacks_is_refused() {
    let mut file = small_clip();
    let rule = json!({"type": "Replace", "pattern": {"Regex": "(a+)+$"}, "content": "b"});
    file["normalizer"] = json!({"type": "Sequence", "normalizers": [{"type": "NFC"}, rule]});
    let error = encode_one(&file, json!({}), "a").unwrap_err().to_string();
    assert!(error.starts_with("tokenizer.json is invalid") && error.contains("(a+)+$"), "{error}");
}

/// The contents of `expected.json`, which `tests/reference/tokens.py` writes beside a tokenizer.
#[derive(Deserialize)]
struct Expected {
    request: Request,
    tokens: Vec<Vec<u32>>,
}

fn list_differences(directory: &Path) -> Vec<String> {
    let read = |name| fs::read(directory.join(name));
    let Expected { request, tokens } =
        serde_json::from_slice(&read("expected.json").unwrap()).unwrap();
    assert_eq!(tokens.len(), 1000);
    let files = Files::from_iter(
        FILES.into_iter().filter_map(|name| Some((name, read(name).ok()?.into()))),
    );
    let actual = encode(&files, &request).unwrap_or_else(|error| panic!("{directory:?}: {error}"));
    let mut differences = Vec::new();
    for (text, (actual, expected)) in request.texts.iter().zip(actual.iter().zip(&tokens)) {
        if actual != expected {
            differences.push(format!("{directory:?}: {text:?} gives {actual:?}, not {expected:?}"));
        }
    }
    differences
}

#[test]
#[ignore = "needs downloads"]
fn tokens_match_transformers() {
    let python = test_support::Reference::Models.program("python");
    let directory = tempfile::tempdir().unwrap();
    let script = test_support::root().join("tests/reference/tokens.py");
    let status = Command::new(python).arg("-B").arg(script).arg(directory.path()).status();
    assert!(status.unwrap().success());
    let tokenizers =
        Vec::from_iter(fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()));
    assert!(tokenizers.len() >= 3);
    let differences = Vec::from_iter(tokenizers.iter().flat_map(|path| list_differences(path)));
    assert!(differences.is_empty(), "{} differ, such as {}", differences.len(), differences[0]);
}
