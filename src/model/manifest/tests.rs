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

fn refusal(text: &str) -> String {
    Manifest::parse(text.as_bytes(), "models/net.toml")
        .expect_err("the manifest must be rejected")
        .to_string()
}

#[test]
fn a_valid_manifest_is_read_as_it_stands() {
    let manifest = Manifest::parse(VALID.as_bytes(), "net.toml").expect("valid");
    assert_eq!(manifest.architecture, Architecture::Resnet50);
    assert_eq!(manifest.input.len(), 3 * 224 * 200);
    assert_eq!(manifest.input.scaling(), Resize::Shorter(256));
    assert_eq!(manifest.labels, ["a", "b"]);
    assert_eq!(manifest.weights_digest(), None);
}

#[test]
fn resize_defaults_to_the_larger_side() {
    let text = VALID.replace(", resize = 256", "");
    let manifest = Manifest::parse(text.as_bytes(), "net.toml").expect("valid");
    assert_eq!(manifest.input.scaling(), Resize::Shorter(224));
}

#[test]
fn each_bad_field_is_named_with_its_file() {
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
        let refusal = refusal(&text);
        assert!(refusal.starts_with("models/net.toml: "), "{refusal}");
        assert!(refusal.contains(expected), "{to:?} gave: {refusal}");
        assert!(!refusal.contains('\n'), "{refusal:?}");
    }
}

#[test]
fn lenet_takes_only_its_own_shape() {
    let text = VALID
        .replace("\"resnet50\"", "\"lenet\"")
        .replace("channels = 3", "channels = 1")
        .replace("[0.485, 0.456, 0.406]", "[0.5]")
        .replace("[0.229, 0.224, 0.225]", "[0.5]");
    assert!(refusal(&text).contains("height = 28"));
}

#[test]
fn a_digest_is_parsed() {
    let digest = Digest::of(b"weights");
    let text = format!("digest = \"{digest}\"\n{VALID}");
    let manifest = Manifest::parse(text.as_bytes(), "net.toml").expect("valid");
    assert_eq!(manifest.weights_digest(), Some(digest));
}

#[test]
fn embeddings_depend_on_weights_and_preprocessing_but_not_on_labels() {
    let digest = |text: &str, weights: &[u8]| {
        let manifest = Manifest::parse(text.as_bytes(), "net.toml").expect("valid");
        manifest.embedding_digest(Digest::of(weights))
    };
    let original = digest(VALID, b"weights");
    assert_eq!(digest(&VALID.replace("\"a\"", "\"c\""), b"weights"), original);
    assert_ne!(digest(VALID, b"other weights"), original);
    assert_ne!(digest(&VALID.replace("0.485", "0.5"), b"weights"), original);
    assert_ne!(digest(&VALID.replace("resize = 256", "resize = 235"), b"weights"), original);
}
