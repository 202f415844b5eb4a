//! Turns labels and queries into text embeddings, and warns of texts that the encoder misreads.

use std::fmt;

use dlc_model::linear::stack_rows;
use dlc_model::vector::normalize;
use dlc_protocol::client::{ConnectionRequest, Reply, TEXTS_MAX, TextEmbeddings};
use dlc_protocol::outcome::TEXT_MAX;
use dlc_table::Floats;
use dlc_util::progress;
use ndarray::Array2;

use super::cache::Cache;
use crate::error::RegistryError;
use crate::{Client, ClientError, ask};

/// Contrastive text encoders largely ignore these words (Alhamoud et al., "Vision-Language Models
/// Do Not Understand Negation", 2025).
const NEGATIONS: [&str; 11] = [
    "no",
    "not",
    "non",
    "none",
    "nobody",
    "never",
    "neither",
    "nor",
    "without",
    "except",
    "excluding",
];
/// A warning quotes at most this many characters of its text.
const QUOTED_CHARS_MAX: usize = 40;

/// A text whose embedding probably does not mean what the user intended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PromptWarning {
    text: String,
    problem: Problem,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Problem {
    /// The text contains this negation.
    Negation(String),
    Truncated,
    OnlyDigits,
}

impl fmt::Display for PromptWarning {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        let mut text: String = self.text.chars().take(QUOTED_CHARS_MAX).collect();
        if text != self.text {
            text.push('…');
        }
        match &self.problem {
            Problem::Negation(word) => write!(
                formatter,
                "the model ignores {word:?} in {text:?}, and also finds what you meant to \
                 exclude: name only what the image shows"
            ),
            Problem::Truncated => write!(
                formatter,
                "{text:?} is too long, and the model reads only its first 50 words or so: shorten \
                 it"
            ),
            Problem::OnlyDigits => write!(
                formatter,
                "{text:?} has no letters: the model looks for these digits in the image, not in \
                 its date or file name"
            ),
        }
    }
}

/// The result of [`embed_texts`].
pub(crate) struct EmbeddedTexts {
    /// One unit vector per text, in the space of the image embeddings: `[texts, dimensions]`.
    pub(crate) embeddings: Array2<f32>,
    pub(crate) warnings: Vec<PromptWarning>,
}

/// Applies the prompt template. Without the article, the text encoder takes "rose" and "daisy" for
/// people's names. "Showing" finds more people than the usual "a photo of a".
pub fn format_prompt(text: &str) -> String {
    format!("a photo showing a {text}.")
}

/// Averages consecutive rows of `embeddings` into one unit vector per entry of `counts`.
///
/// # Panics
/// If the counts add up to more than the number of rows.
pub fn average_prompts(embeddings: &Array2<f32>, counts: &[usize]) -> Array2<f32> {
    let mut prompts = embeddings.outer_iter();
    let mut means = Array2::zeros((counts.len(), embeddings.ncols()));
    for (mut mean, count) in means.outer_iter_mut().zip(counts) {
        for _ in 0..*count {
            mean += &prompts.next().expect("each prompt has an embedding");
        }
        normalize(mean.as_slice_mut().expect("the matrix is row-major"));
    }
    means
}

/// Embeds `texts`, after applying [`format_prompt`]. Only uncached texts are sent to the node.
///
/// # Errors
/// A text is too long or has neither letters nor digits, the node's text encoder is missing or
/// fails, or the node is unreachable.
pub(crate) fn embed_texts(
    client: &mut Client,
    texts: &[String],
) -> Result<EmbeddedTexts, ClientError> {
    let mut warnings = Vec::new();
    for text in texts {
        warnings.extend(check(text)?.map(|problem| PromptWarning { text: text.clone(), problem }));
    }
    let prompts: Vec<String> = texts.iter().map(|text| format_prompt(text)).collect();
    let encoder = request_embeddings(client, Vec::new())?.encoder;
    let cache = Cache::of_user();
    let cached = cache.texts(encoder);
    let mut embeddings = cached.get(&prompts);
    let uncached: Vec<usize> =
        (0..prompts.len()).filter(|index| embeddings[*index].is_none()).collect();
    let bar = progress::steps(uncached.len() as u64, "embed labels");
    // Each text takes about 0.1 s, and longer on a busy machine.
    for chunk in uncached.chunks(TEXTS_MAX) {
        let chunk_prompts = chunk.iter().map(|index| prompts[*index].clone()).collect();
        let reply = request_embeddings(client, chunk_prompts)?;
        if reply.encoder != encoder {
            return Err(RegistryError::TextEncoderReplaced.into());
        }
        for (&index, embedding) in chunk.iter().zip(reply.embeddings) {
            let encoded = embeddings[index].insert(Floats::new(&embedding.vector).0);
            if embedding.is_truncated {
                // It stays out of the cache, so that the next use warns again.
                let text = texts[index].clone();
                warnings.push(PromptWarning { text, problem: Problem::Truncated });
            } else {
                cached.insert(&prompts[index], encoded.clone());
            }
        }
        cache.commit();
        bar.inc(chunk.len() as u64);
    }
    let rows = embeddings.into_iter().flatten().map(|bytes| Floats(bytes).values().collect());
    let embeddings = stack_rows(&rows.collect::<Vec<_>>()).map_err(|_| client.unexpected())?;
    Ok(EmbeddedTexts { embeddings, warnings })
}

/// Finds the problems that are visible without the tokenizer.
fn check(text: &str) -> Result<Option<Problem>, RegistryError> {
    let prompt_bytes = format_prompt(text).len();
    if prompt_bytes > TEXT_MAX {
        return Err(RegistryError::PromptTooLong(prompt_bytes));
    }
    if !text.chars().any(char::is_alphanumeric) {
        return Err(RegistryError::PromptWithoutWords(text.into()));
    }
    if !text.chars().any(char::is_alphabetic) {
        return Ok(Some(Problem::OnlyDigits));
    }
    let text = text.to_lowercase().replace('’', "'");
    let mut words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '\'');
    let negation = words.find(|word| NEGATIONS.contains(word) || word.ends_with("n't"));
    Ok(negation.map(|word| Problem::Negation(word.into())))
}

fn request_embeddings(
    client: &mut Client,
    prompts: Vec<String>,
) -> Result<TextEmbeddings, ClientError> {
    let count = prompts.len();
    let request = ConnectionRequest::EmbedTexts(prompts);
    let reply = ask!(client.request_fetched(request), Reply::Embeddings)?;
    if reply.embeddings.len() == count { Ok(reply) } else { Err(client.unexpected()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negations_are_whole_words() {
        for (text, word) in [
            ("flowers, NO tulips", "no"),
            ("a street without cars", "without"),
            ("non-smoking sign", "non"),
            ("a dog that isn’t black", "isn't"),
        ] {
            assert_eq!(check(text).unwrap(), Some(Problem::Negation(word.into())));
        }
        for text in ["notebook", "snow in Norway", "猫", "route 66"] {
            assert_eq!(check(text).unwrap(), None, "{text}");
        }
    }

    #[test]
    fn a_text_needs_letters() {
        for text in ["", " ", "???", "\u{200f}", "🌷"] {
            assert!(matches!(check(text), Err(RegistryError::PromptWithoutWords(_))), "{text:?}");
        }
        assert_eq!(check("2019-07").unwrap(), Some(Problem::OnlyDigits));
    }
}
