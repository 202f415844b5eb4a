//! A SentencePiece unigram tokenizer with byte fallback, for SigLIP's text encoder.
//!
//! See Kudo and Richardson, "SentencePiece", 2018. The vocabulary and its scores are distributed
//! with the model.

use std::collections::HashMap;

use unicode_normalization::UnicodeNormalization as _;

/// The text encoder's fixed sequence length, in tokens.
pub const LENGTH: usize = 64;
/// The end-of-sequence token, which also serves as padding.
const END: i64 = 1;
/// Marks the start of each word, including the first.
const SPACE: char = '\u{2581}';
/// An out-of-vocabulary character scores this much below the lowest-scoring piece. It is encoded as
/// one token per UTF-8 byte.
const UNKNOWN: f64 = 10.0;

/// Converts text to token IDs.
pub struct Tokens {
    /// The token ID and the score of each piece.
    pieces: HashMap<String, (i64, f64)>,
    /// Length of the longest piece, in characters.
    longest: usize,
    lowest: f64,
}

impl Tokens {
    /// Parses a vocabulary with one `SCORE<tab>PIECE` line per token, in the order of token IDs.
    /// Returns `None` if it is empty or malformed.
    pub fn parse(table: &str) -> Option<Tokens> {
        let pieces = table.lines().zip(0..).map(|(line, number)| {
            let (score, piece) = line.split_once('\t')?;
            Some((piece.into(), (number, score.parse().ok()?)))
        });
        let pieces: HashMap<String, (i64, f64)> = pieces.collect::<Option<_>>()?;
        let longest = pieces.keys().map(|piece| piece.chars().count()).max()?;
        let scores = pieces.values().map(|(_, score)| *score);
        Some(Tokens { longest, lowest: scores.fold(0.0, f64::min), pieces })
    }

    /// Tokenizes a text, using the Viterbi algorithm to find the highest-scoring segmentation.
    ///
    /// The text is first lowercased, stripped of ASCII punctuation and normalized to NFKC. The
    /// result is truncated or padded, and always ends with the end-of-sequence token.
    pub fn of(&self, text: &str) -> [i64; LENGTH] {
        let text = text.to_lowercase();
        let text = text.chars().filter(|it| !it.is_ascii_punctuation());
        let text: String = text.nfkc().collect();
        let words =
            text.split_whitespace().flat_map(|word| std::iter::once(SPACE).chain(word.chars()));
        let letters: Vec<char> = words.collect();
        // For each prefix: its best total score, and the start of its last piece.
        let mut best = vec![(0.0, 0)];
        for end in 1..=letters.len() {
            let begins = end.saturating_sub(self.longest)..end;
            let known = begins.filter_map(|begin| {
                let (_, score) = self.piece(&letters[begin..end])?;
                Some((best[begin].0 + score, begin))
            });
            let unknown = (best[end - 1].0 + self.lowest - UNKNOWN, end - 1);
            best.push(known.fold(unknown, |a, b| if b.0 > a.0 { b } else { a }));
        }
        let (mut end, mut parts) = (letters.len(), Vec::new());
        while end > 0 {
            let begin = best[end].1;
            parts.push(&letters[begin..end]);
            end = begin;
        }
        let mut tokens = [END; LENGTH];
        let numbers = parts.into_iter().rev().flat_map(|part| self.numbers(part));
        for (token, number) in tokens[..LENGTH - 1].iter_mut().zip(numbers) {
            *token = number;
        }
        tokens
    }

    fn piece(&self, letters: &[char]) -> Option<(i64, f64)> {
        self.pieces.get(&letters.iter().collect::<String>()).copied()
    }

    /// Returns the token ID of a piece, or the byte-fallback IDs of an unknown character.
    fn numbers(&self, part: &[char]) -> Vec<i64> {
        if let Some((number, _)) = self.piece(part) {
            return vec![number];
        }
        let bytes = part.iter().collect::<String>().into_bytes();
        let byte = |byte| self.pieces.get(&format!("<0x{byte:02X}>"));
        bytes.into_iter().filter_map(byte).map(|it| it.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_becomes_the_pieces_with_the_best_sum() {
        let table = "0\t<pad>\n0\t</s>\n-3\t\u{2581}a\n-9\t\u{2581}\n-4\t\u{2581}rose\n-5\tro\n-6\tse\n-1\t<0xC3>\n-1\t<0x9F>\n-2\ts";
        let tokens = Tokens::parse(table).expect("valid");
        let of = |text: &str| {
            let all = tokens.of(text);
            let end = all.iter().position(|it| *it == END).expect("an end-of-sequence token");
            assert!(all[end..].iter().all(|it| *it == END));
            all[..end].to_vec()
        };
        assert_eq!(of("A  rose!"), [2, 4]);
        assert_eq!(of("roses"), [4, 9]);
        assert_eq!(of("ß"), [3, 7, 8]);
        assert!(of("").is_empty());
        assert_eq!(of(&"a ".repeat(99)).len(), LENGTH - 1);
    }
}
