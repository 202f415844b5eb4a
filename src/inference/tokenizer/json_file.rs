//! Builds a tokenizer from `tokenizer.json`, as its [`Class`] does in transformers.

use std::collections::HashMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value, json};
use tokenizers::models::bpe::BPE;
use tokenizers::{Tokenizer, TruncationParams};

use crate::classes::Class;
use crate::settings::{AddedToken, Settings};
use crate::{Files, JSON_FILE, Length, TokenizerError, invalid, unsupported};

/// The contents of `tokenizer.json`, with its vocabulary as an `M`.
#[derive(Deserialize)]
struct File<M> {
    model: M,
    #[serde(default)]
    added_tokens: Vec<AddedToken>,
    /// The other sections, such as `normalizer`.
    #[serde(flatten)]
    head: Map<String, Value>,
}

/// The vocabulary of a byte-pair encoding.
#[derive(Deserialize)]
struct Pairs {
    vocab: HashMap<String, u32>,
    merges: Vec<Merge>,
}

/// Two tokens that merge into one.
#[derive(Deserialize)]
#[serde(untagged)]
enum Merge {
    Pair((String, String)),
    /// Older files have both tokens in one text, with a space between them.
    Joined(String),
}

/// Returns the token ids of each text.
pub(crate) fn encode(
    files: &Files,
    settings: &Settings,
    length: Length,
    texts: &[String],
) -> Result<Vec<Vec<u32>>, TokenizerError> {
    let content = files.get(JSON_FILE).ok_or_else(|| unsupported("it has no tokenizer.json"))?;
    let mut tokenizer = match settings.class() {
        Class::Generic => load_generic(content, settings, length)?,
        _ => load_with_class(content, settings, length)?,
    };
    let truncation = TruncationParams { max_length: length.max(), ..Default::default() };
    tokenizer.with_padding(None).with_truncation(Some(truncation)).map_err(damaged)?;
    let mut all = Vec::new();
    for text in texts {
        let mut ids = tokenizer.encode(text.as_str(), true).map_err(damaged)?.get_ids().to_vec();
        if let Length::Exactly(length) = length {
            ids.resize(length, find_padding(&tokenizer, settings)?);
        }
        all.push(ids);
    }
    Ok(all)
}

/// Fails if `tokenizer.json` exists, and is malformed or has a rule that `class` lacks.
pub(crate) fn check(files: &Files, class: Class) -> Result<(), TokenizerError> {
    files.get(JSON_FILE).map_or(Ok(()), |content| parse::<IgnoredAny>(content, class).map(drop))
}

fn damaged(reason: impl ToString) -> TokenizerError {
    invalid(JSON_FILE, reason)
}

fn parse<M: DeserializeOwned>(content: &[u8], class: Class) -> Result<File<M>, TokenizerError> {
    let file: File<M> = serde_json::from_slice(content).map_err(damaged)?;
    if class == Class::Generic {
        return Ok(file);
    }
    // transformers 5 ignores such a rule, but other programs follow it. So nobody can tell with
    // which tokens the model was trained.
    let mut rules = Vec::from_iter(["normalizer", "pre_tokenizer"].map(|name| file.head.get(name)));
    while let Some(rule) = rules.pop() {
        let Some(rule) = rule.filter(|rule| !rule.is_null()) else { continue };
        if let Some(sequence) = rule["normalizers"].as_array().or(rule["pretokenizers"].as_array())
        {
            rules.extend(sequence.iter().map(Some));
        } else if !class.knows(rule) {
            return Err(damaged(format!("it has a rule that its tokenizer class lacks: {rule}")));
        }
    }
    Ok(file)
}

fn load_generic(
    content: &[u8],
    settings: &Settings,
    length: Length,
) -> Result<Tokenizer, TokenizerError> {
    let file = parse::<IgnoredAny>(content, Class::Generic)?;
    settings.check_length(length, &file.head)?;
    let mut tokenizer = str::from_utf8(content).map_err(damaged)?.parse().map_err(damaged)?;
    add_tokens(&mut tokenizer, settings.added_tokens(file.added_tokens)?)?;
    Ok(tokenizer)
}

fn load_with_class(
    content: &[u8],
    settings: &Settings,
    length: Length,
) -> Result<Tokenizer, TokenizerError> {
    let class = settings.class();
    let file = parse::<Pairs>(content, class)?;
    settings.check_length(length, &file.head)?;
    let added = settings.added_tokens(file.added_tokens)?;
    let post_processor = if class == Class::Clip {
        let find = |name| -> Result<Value, TokenizerError> {
            let text = settings.special_token(name)?;
            let token = added.iter().find(|added| added.token.content == text);
            Ok(json!([text, token.expect("each special token is an added token").id]))
        };
        json!({
            "type": "RobertaProcessing", "cls": find("bos_token")?, "sep": find("eos_token")?,
            "trim_offsets": false, "add_prefix_space": false,
        })
    } else {
        file.head.get("post_processor").cloned().unwrap_or_default()
    };
    // The vocabulary is added afterwards, because the crate would first parse it into a tree that
    // is six times as large as the file.
    let rules = json!({
        "normalizer": {"type": "Sequence", "normalizers": class.normalizers()},
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": class.pre_tokenizers()},
        "post_processor": post_processor,
        "model": {"type": "BPE", "vocab": {}, "merges": []},
    });
    let mut tokenizer: Tokenizer = rules.to_string().parse().map_err(damaged)?;
    tokenizer.with_model(build_model(file.model, settings)?);
    add_tokens(&mut tokenizer, added)?;
    Ok(tokenizer)
}

fn build_model(pairs: Pairs, settings: &Settings) -> Result<BPE, TokenizerError> {
    let mut merges = Vec::with_capacity(pairs.merges.len());
    for merge in pairs.merges {
        merges.push(match merge {
            Merge::Pair(pair) => pair,
            Merge::Joined(text) => {
                let (left, right) =
                    text.split_once(' ').ok_or_else(|| damaged("a merge is no pair"))?;
                (left.into(), right.into())
            }
        });
    }
    let vocabulary = tokenizers::models::bpe::Vocab::from_iter(pairs.vocab);
    let builder = BPE::builder().vocab_and_merges(vocabulary, merges);
    let builder = builder.unk_token(settings.special_token("unk_token")?.into());
    let builder = match settings.class() {
        Class::Clip => builder.end_of_word_suffix("</w>".into()),
        _ => builder.fuse_unk(true).byte_fallback(true),
    };
    builder.build().map_err(damaged)
}

fn add_tokens(tokenizer: &mut Tokenizer, added: Vec<AddedToken>) -> Result<(), TokenizerError> {
    tokenizer.add_tokens(added.iter().map(|added| added.token.clone())).map_err(damaged)?;
    for AddedToken { id, token } in added {
        if tokenizer.token_to_id(&token.content) != Some(id) {
            return Err(unsupported(format!("its files give {:?} two ids", token.content)));
        }
    }
    Ok(())
}

fn find_padding(tokenizer: &Tokenizer, settings: &Settings) -> Result<u32, TokenizerError> {
    let id = tokenizer.token_to_id(settings.special_token("pad_token")?);
    Ok(id.expect("each special token is an added token"))
}
