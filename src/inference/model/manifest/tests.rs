//! Tests of manifest parsing and validation.

use super::*;

const VALID: &str = r#"
name = "net"
architecture = "resnet50"
weights = "net.safetensors"
input = { channels = 3, height = 224, width = 200, resize = 256 }
mean = [0.485, 0.456, 0.406]
std = [0.229, 0.224, 0.225]
labels = ["a", "b"]
"#;

fn parse_error(text: &str) -> String {
    Manifest::parse(text.as_bytes(), "models/net.toml")
        .expect_err("the manifest must be rejected")
        .to_string()
}

#[test]
fn parses_a_valid_manifest() {
    let manifest = Manifest::parse(VALID.as_bytes(), "net.toml").expect("valid");
    assert_eq!(manifest.architecture, Architecture::Resnet50);
    assert_eq!(manifest.input.len(), 3 * 224 * 200);
    assert_eq!(manifest.input.effective_resize(), Resize::Shorter(256));
    assert_eq!(manifest.labels, ["a", "b"]);
    assert_eq!(manifest.weights_digest(), None);
}

#[test]
fn resize_defaults_to_the_larger_side() {
    let text = VALID.replace(", resize = 256", "");
    let manifest = Manifest::parse(text.as_bytes(), "net.toml").expect("valid");
    assert_eq!(manifest.input.effective_resize(), Resize::Shorter(224));
}

#[test]
fn errors_name_the_file_and_the_invalid_field() {
    let cases = [
        ("name = \"net\"", "name = \"../net\"", "line 2: \"../net\" is not a valid model name"),
        ("name = \"net\"", "name = \"resnet\"", "alias of resnet50"),
        (
            "net.safetensors",
            "../net.safetensors",
            "line 4: \"../net.safetensors\" is not the plain name",
        ),
        ("net.safetensors", "net.onnx", ".safetensors file"),
        ("channels = 3", "channels = 2", "`input`"),
        ("channels = 3", "channels = 1", "at least 32 pixels"),
        ("height = 224", "height = 0", "height = 0"),
        ("height = 224", "height = 100000", "height = 100000"),
        ("resize = 256", "resize = 200", "resize = 200"),
        ("mean = [0.485, ", "mean = [", "`mean`"),
        ("0.485", "nan", "finite"),
        ("0.229", "0.0", "`std`"),
        ("[\"a\", \"b\"]", "[]", "`labels`"),
        ("\"b\"", "\"a\\nb\"", "`labels`"),
        ("labels =", "lables =", "line 8: unknown field `lables`"),
        ("labels = [\"a\", \"b\"]", "", "labels"),
        ("\"resnet50\"", "\"vgg\"", "line 3"),
        ("name = \"net\"", "name = \"net\"\ndigest = \"12\"", "`digest`"),
    ];
    for (from, to, expected) in cases {
        let text = VALID.replacen(from, to, 1);
        assert_ne!(text, VALID, "{from:?} is not in the valid manifest");
        let error = parse_error(&text);
        assert!(error.starts_with("models/net.toml: "), "{error}");
        assert!(error.contains(expected), "{to:?} gave: {error}");
        assert!(!error.contains('\n'), "{error:?}");
    }
}

#[test]
fn lenet_requires_28_by_28_input() {
    let text = VALID
        .replace("\"resnet50\"", "\"lenet\"")
        .replace("channels = 3", "channels = 1")
        .replace("[0.485, 0.456, 0.406]", "[0.5]")
        .replace("[0.229, 0.224, 0.225]", "[0.5]");
    assert!(parse_error(&text).contains("height = 28"));
}

#[test]
fn parses_the_weights_digest() {
    let digest = Digest::of(b"weights");
    let text = format!("digest = \"{digest}\"\n{VALID}");
    let manifest = Manifest::parse(text.as_bytes(), "net.toml").expect("valid");
    assert_eq!(manifest.weights_digest(), Some(digest));
}

#[test]
fn a_manifest_of_a_later_release_is_refused_by_its_version() {
    let lenet = include_str!("../../../../models/lenet.toml");
    for added in ["version = 2", "version = 2\nadded = true"] {
        let text = lenet.replace("version = 1", added);
        let error = Manifest::parse(text.as_bytes(), "lenet.toml").unwrap_err();
        assert!(matches!(error, ManifestError::UnknownVersion { version: 2, .. }), "{error}");
    }
}
