//! The tokenizer classes of transformers that dlc reproduces.
//!
//! Since transformers 5, a class has its own *rules*: the steps that normalize a text and split it
//! into words. It takes only the vocabulary from `tokenizer.json`, although that file has rules
//! too.

use serde_json::{Value, json};

/// How CLIP splits a text into words.
const CLIP_WORDS: &str = r"'s|'t|'re|'ve|'m|'ll|'d|[\p{L}]+|[\p{N}]|[^\s\p{L}\p{N}]+";
/// Later releases begin [`CLIP_WORDS`] with this.
const CLIP_MARKERS: &str = r"<\|startoftext\|>|<\|endoftext\|>|";
/// The punctuation that SigLIP's `tokenizer.json` removes.
const SIGLIP_PUNCTUATION: &str = r##"[!"\#\$%\&'\(\)\*\+,\-\.:;=\?@\[\\\]\^_`\{\|\}\~]"##;

/// A tokenizer class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    Clip,
    Siglip,
    /// The class that the files of SigLIP 2 name.
    Gemma,
    /// As [`Class::Gemma`], in lower case.
    Siglip2,
    /// A class without rules of its own, which follows `tokenizer.json`.
    Generic,
}

impl Class {
    pub(crate) fn find(name: &str) -> Option<Class> {
        match name.strip_suffix("Fast").unwrap_or(name) {
            "CLIPTokenizer" => Some(Class::Clip),
            "SiglipTokenizer" => Some(Class::Siglip),
            "GemmaTokenizer" => Some(Class::Gemma),
            "Siglip2Tokenizer" => Some(Class::Siglip2),
            "PreTrainedTokenizer" | "TokenizersBackend" => Some(Class::Generic),
            _ => None,
        }
    }

    /// Returns the default value of each setting that names a special token.
    pub(crate) fn special_tokens(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Class::Clip => &[
                ("bos_token", "<|startoftext|>"),
                ("eos_token", "<|endoftext|>"),
                ("unk_token", "<|endoftext|>"),
                ("pad_token", "<|endoftext|>"),
            ],
            Class::Siglip => {
                &[("eos_token", "</s>"), ("unk_token", "<unk>"), ("pad_token", "</s>")]
            }
            Class::Gemma | Class::Siglip2 => &[
                ("bos_token", "<bos>"),
                ("eos_token", "<eos>"),
                ("unk_token", "<unk>"),
                ("pad_token", "<pad>"),
                ("mask_token", "<mask>"),
            ],
            Class::Generic => &[],
        }
    }

    pub(crate) fn default_padding_side(self) -> &'static str {
        if matches!(self, Class::Gemma | Class::Siglip2) { "left" } else { "right" }
    }

    /// Returns the rules that normalize a text, in the notation of `tokenizer.json`.
    pub(crate) fn normalizers(self) -> Vec<Value> {
        let lowercase = json!({"type": "Lowercase"});
        let squeeze = replace(json!({"Regex": r"\s+"}), " ");
        let mark_spaces = replace(json!({"String": " "}), "▁");
        match self {
            Class::Clip => vec![json!({"type": "NFC"}), squeeze, lowercase],
            Class::Gemma => vec![mark_spaces],
            Class::Siglip2 => vec![lowercase, mark_spaces],
            // These never run, because the class reads another file. They only serve `knows`.
            Class::Siglip => vec![
                lowercase,
                replace(json!({"Regex": SIGLIP_PUNCTUATION}), ""),
                squeeze,
                json!({"type": "Strip"}),
                json!({"type": "Precompiled"}),
                replace(json!({"Regex": " {2,}"}), " "),
            ],
            Class::Generic => Vec::new(),
        }
    }

    /// Returns the rules that split a text into words, in the notation of `tokenizer.json`.
    pub(crate) fn pre_tokenizers(self) -> Vec<Value> {
        match self {
            Class::Clip => vec![
                keep_matches(&format!("{CLIP_MARKERS}{CLIP_WORDS}")),
                json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true}),
            ],
            Class::Gemma | Class::Siglip2 => vec![json!({
                "type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious",
                "invert": false,
            })],
            Class::Siglip => vec![json!({"type": "Metaspace"})],
            Class::Generic => Vec::new(),
        }
    }

    /// Returns whether the class has this `rule` of a `tokenizer.json`, or once had it.
    pub(crate) fn knows(self, rule: &Value) -> bool {
        let mut known = [self.normalizers(), self.pre_tokenizers()].concat();
        if self == Class::Clip {
            known.push(keep_matches(CLIP_WORDS));
        }
        // Releases of the crate `tokenizers` differ in which further fields they write.
        let is_same =
            |own: &Value| ["type", "pattern", "content"].iter().all(|key| own[key] == rule[key]);
        known.iter().any(is_same)
    }
}

fn replace(pattern: Value, content: &str) -> Value {
    json!({"type": "Replace", "pattern": pattern, "content": content})
}

fn keep_matches(regex: &str) -> Value {
    json!({"type": "Split", "pattern": {"Regex": regex}, "behavior": "Removed", "invert": true})
}
