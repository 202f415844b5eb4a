//! Reproduces `SiglipTokenizer` of transformers, which reads `spiece.model`.
//!
//! SigLIP's `tokenizer.json` cannot stand in for that file. `save_pretrained` does not write it,
//! and it gives other tokens for 9 % of the texts of `tests/reference/texts.py`.

use serde_json::Map;

use crate::sentencepiece::SentencePiece;
use crate::settings::Settings;
use crate::{Files, Length, SENTENCEPIECE_FILE, TokenizerError, json_file, unsupported};

/// Returns the token ids of each text.
pub(crate) fn encode(
    files: &Files,
    settings: &Settings,
    length: Length,
    texts: &[String],
) -> Result<Vec<Vec<u32>>, TokenizerError> {
    json_file::check(files, settings.class())?;
    settings.check_length(length, &Map::new())?;
    let tokenizer = Siglip::new(files, settings)?;
    let padding = tokenizer.find_special(settings.special_token("pad_token")?);
    let end = tokenizer.find_special(settings.special_token("eos_token")?);
    let mut all = Vec::new();
    for text in texts {
        let mut ids = tokenizer.encode(text);
        ids.truncate(length.max().saturating_sub(1));
        if ids.last() != Some(&end) {
            ids.push(end);
        }
        if let Length::Exactly(length) = length {
            ids.resize(length, padding);
        }
        all.push(ids);
    }
    Ok(all)
}

struct Siglip<'a> {
    model: SentencePiece<'a>,
    /// The text and the id of each special token.
    special: Vec<(String, u32)>,
    unknown: &'a str,
    lowers_case: bool,
}

impl<'a> Siglip<'a> {
    fn new(files: &'a Files, settings: &'a Settings) -> Result<Siglip<'a>, TokenizerError> {
        let file = files.get(SENTENCEPIECE_FILE);
        let model =
            SentencePiece::parse(file.ok_or_else(|| unsupported("it has no spiece.model"))?)?;
        let mut special = Vec::new();
        for added in settings.added_tokens(Vec::new())? {
            let token = added.token;
            // The options that strip spaces have no effect, because `canonicalize` does so too.
            if !token.special || token.single_word || token.content.is_empty() {
                return Err(unsupported(format!("its tokenizer adds {:?}", token.content)));
            }
            special.push((token.content, added.id));
        }
        let unknown = settings.special_token("unk_token")?;
        Ok(Siglip { model, special, unknown, lowers_case: settings.lowers_case() })
    }

    fn find_special(&self, text: &str) -> u32 {
        let found = self.special.iter().find(|(content, _)| content == text);
        found.expect("each special token is an added token").1
    }

    fn encode(&self, text: &str) -> Vec<u32> {
        let text = format!("▁{}", text.replace('▁', " "));
        let mut ids = Vec::new();
        let mut start = 0;
        for (index, _) in text.char_indices() {
            let is_here = |(content, _): &&(String, u32)| text[index..].starts_with(content);
            let longest =
                self.special.iter().filter(is_here).max_by_key(|(content, _)| content.len());
            if let Some((content, id)) = longest.filter(|_| index >= start) {
                ids.extend(self.encode_plain(&text[start..index]));
                // The class drops a lone space before a leading special token.
                if start == 0 && ids == self.model.find("▁").as_slice() {
                    ids.clear();
                }
                ids.push(*id);
                start = index + content.len();
            }
        }
        ids.extend(self.encode_plain(&text[start..]));
        ids
    }

    /// Encodes a text without special tokens.
    fn encode_plain(&self, text: &str) -> Vec<u32> {
        // The model would mark the start of each text as the start of a word. The class avoids that
        // with a prefix, whose tokens it then removes.
        let ids = self.model.encode(&format!("{}{}", self.unknown, self.canonicalize(text)));
        let prefix = self.model.encode(self.unknown).len();
        ids.get(prefix..).unwrap_or(&ids).to_vec()
    }

    /// Lowers the case, removes ASCII punctuation, and leaves one space between words.
    fn canonicalize(&self, text: &str) -> String {
        let mut text = if self.lowers_case { text.to_lowercase() } else { text.into() };
        text.retain(|letter| !letter.is_ascii_punctuation());
        // Python also counts the four information separators as whitespace.
        let is_space = |letter: char| letter.is_whitespace() || ('\x1c'..='\x1f').contains(&letter);
        Vec::from_iter(text.split(is_space).filter(|word| !word.is_empty())).join(" ")
    }
}
