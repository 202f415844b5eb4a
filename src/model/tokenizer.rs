//! A SentencePiece unigram tokenizer with byte fallback, for SigLIP's text encoder.
//!
//! See Kudo and Richardson, "SentencePiece", 2018. The vocabulary and its scores are distributed
//! with the model.

use std::collections::HashMap;

use unicode_normalization::UnicodeNormalization as _;

/// The text encoder's fixed sequence length, in tokens.
pub const SEQUENCE_LENGTH: usize = 64;
/// The end-of-sequence token, which also serves as padding.
const EOS: i64 = 1;
/// Marks the start of each word, including the first.
const WORD_BOUNDARY: char = '\u{2581}';
/// An out-of-vocabulary character scores this much below the lowest-scoring piece. It is encoded as
/// one token per UTF-8 byte.
const UNKNOWN_PENALTY: f64 = 10.0;

/// The input of the text encoder.
pub struct Tokens {
    /// The token IDs, padded with the end-of-sequence token.
    pub ids: [i64; SEQUENCE_LENGTH],
    /// Whether the end of the text did not fit.
    pub is_truncated: bool,
}

/// Converts text to token IDs.
pub struct Tokenizer {
    /// The token ID and the score of each piece.
    pieces: HashMap<String, (i64, f64)>,
    /// Length of the longest piece, in characters.
    piece_length_max: usize,
    score_min: f64,
}

impl Tokenizer {
    /// Parses a vocabulary with one `SCORE<tab>PIECE` line per token, in the order of token IDs.
    /// Returns `None` if it is empty or malformed.
    pub fn parse(vocabulary: &str) -> Option<Tokenizer> {
        let pieces = vocabulary.lines().zip(0..).map(|(line, id)| {
            let (score, piece) = line.split_once('\t')?;
            Some((piece.into(), (id, score.parse().ok()?)))
        });
        let pieces: HashMap<String, (i64, f64)> = pieces.collect::<Option<_>>()?;
        let piece_length_max = pieces.keys().map(|piece| piece.chars().count()).max()?;
        let scores = pieces.values().map(|(_, score)| *score);
        Some(Tokenizer { piece_length_max, score_min: scores.fold(0.0, f64::min), pieces })
    }

    /// Tokenizes a text. The result is truncated or padded, and always ends with the
    /// end-of-sequence token.
    pub fn encode(&self, text: &str) -> Tokens {
        let chars = normalize(text);
        let mut all = self.segment(&chars).into_iter().flat_map(|segment| self.ids(segment));
        let mut ids = [EOS; SEQUENCE_LENGTH];
        for (slot, id) in ids[..SEQUENCE_LENGTH - 1].iter_mut().zip(&mut all) {
            *slot = id;
        }
        Tokens { ids, is_truncated: all.next().is_some() }
    }

    /// Finds the highest-scoring segmentation with the Viterbi algorithm.
    fn segment<'a>(&self, chars: &'a [char]) -> Vec<&'a [char]> {
        // For each prefix: its best total score, and the start of its last piece.
        let mut best = vec![(0.0, 0)];
        for end in 1..=chars.len() {
            let starts = end.saturating_sub(self.piece_length_max)..end;
            let known = starts.filter_map(|start| {
                let (_, score) = self.piece(&chars[start..end])?;
                Some((best[start].0 + score, start))
            });
            let unknown = (best[end - 1].0 + self.score_min - UNKNOWN_PENALTY, end - 1);
            best.push(known.fold(unknown, |a, b| if b.0 > a.0 { b } else { a }));
        }
        let mut end = chars.len();
        let mut segments = Vec::new();
        while end > 0 {
            let start = best[end].1;
            segments.push(&chars[start..end]);
            end = start;
        }
        segments.reverse();
        segments
    }

    fn piece(&self, chars: &[char]) -> Option<(i64, f64)> {
        self.pieces.get(&chars.iter().collect::<String>()).copied()
    }

    /// Returns the token ID of a piece, or the byte-fallback IDs of an unknown character.
    fn ids(&self, segment: &[char]) -> Vec<i64> {
        if let Some((id, _)) = self.piece(segment) {
            return vec![id];
        }
        let bytes = segment.iter().collect::<String>().into_bytes();
        let byte = |byte| self.pieces.get(&format!("<0x{byte:02X}>"));
        bytes.into_iter().filter_map(byte).map(|byte_piece| byte_piece.0).collect()
    }
}

/// Lowercases the text and strips ASCII punctuation, as SigLIP does. Then applies SentencePiece's
/// `nmt_nfkc` normalization, and marks the start of each word.
fn normalize(text: &str) -> Vec<char> {
    let text = text.to_lowercase();
    let chars = text.chars().filter_map(|char| match char {
        _ if char.is_ascii_punctuation() => None,
        // Python's `\s` includes the information separators, which SigLIP therefore makes spaces.
        '\u{1c}'..='\u{1f}' => Some(' '),
        '\u{1}'..='\u{8}' | '\u{e}'..='\u{1b}' | '\u{7f}' | '\u{8f}' | '\u{9f}' => None,
        '\u{200b}'..='\u{200f}' | '\u{feff}' | '\u{fffd}' | WORD_BOUNDARY => Some(' '),
        _ => Some(char),
    });
    let text: String = chars.collect();
    // SentencePiece exempts the full-width tilde, which means something else than `~` in Japanese.
    let parts: Vec<String> = text.split('～').map(|part| part.nfkc().collect()).collect();
    let text = parts.join("～");
    let words = text.split_whitespace();
    words.flat_map(|word| std::iter::once(WORD_BOUNDARY).chain(word.chars())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encode_picks_the_highest_scoring_segmentation() {
        let vocabulary = "0\t<pad>\n0\t</s>\n-3\t\u{2581}a\n-9\t\u{2581}\n-4\t\u{2581}rose\n\
                          -5\tro\n-6\tse\n-1\t<0xC3>\n-1\t<0x9F>\n-2\ts";
        let tokenizer = Tokenizer::parse(vocabulary).expect("valid");
        let encode = |text: &str| {
            let ids = tokenizer.encode(text).ids;
            let end = ids.iter().position(|id| *id == EOS).expect("an end-of-sequence token");
            assert!(ids[end..].iter().all(|id| *id == EOS));
            ids[..end].to_vec()
        };
        assert_eq!(encode("A  rose!"), [2, 4]);
        assert_eq!(encode("roses"), [4, 9]);
        assert_eq!(encode("ß"), [3, 7, 8]);
        assert!(encode("").is_empty());
        assert_eq!(encode(&"a ".repeat(99)).len(), SEQUENCE_LENGTH - 1);
        let is_truncated = |words| tokenizer.encode(&"a ".repeat(words)).is_truncated;
        assert_eq!([SEQUENCE_LENGTH - 1, SEQUENCE_LENGTH].map(is_truncated), [false, true]);
    }

    /// `models/export/tokenizer_cases.py` writes the cases.
    #[test]
    fn tokens_equal_those_of_sentencepiece() {
        let root = test_support::root();
        let Ok(vocabulary) = std::fs::read_to_string(root.join("models/siglip-text.tokens")) else {
            return test_support::skipped("models/siglip-text.tokens is missing");
        };
        let tokenizer = Tokenizer::parse(&vocabulary).expect("valid");
        let cases = std::fs::read_to_string(root.join("data/fixtures/sentencepiece.jsonl"));
        for case in cases.expect("committed").lines() {
            let (text, mut ids): (String, Vec<i64>) = serde_json::from_str(case).expect("valid");
            let tokens = tokenizer.encode(&text);
            assert_eq!(tokens.is_truncated, ids.len() >= SEQUENCE_LENGTH, "{text:?}");
            ids.truncate(SEQUENCE_LENGTH - 1);
            ids.resize(SEQUENCE_LENGTH, EOS);
            assert_eq!(tokens.ids[..], ids, "{text:?}");
        }
    }
}
