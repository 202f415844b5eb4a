//! Cuts texts into the tokens that SigLIP's network for texts takes.
//!
//! *Source*: Kudo and Richardson, "SentencePiece", 2018. The pieces and their scores come with the network.

use std::collections::HashMap;

use unicode_normalization::UnicodeNormalization as _;

/// Tokens of a text.
pub const LENGTH: usize = 64;
/// Ends a text, and fills the rest.
const END: i64 = 1;
/// Stands for a space, also for the one before the first word.
const SPACE: char = '\u{2581}';
/// A character that no piece has costs so much more than the worst piece. Its bytes become tokens.
const UNKNOWN: f64 = 10.0;

pub struct Tokens {
    /// The number and the score of each piece.
    pieces: HashMap<String, (i64, f64)>,
    /// Characters of the longest piece.
    longest: usize,
    lowest: f64,
}

impl Tokens {
    /// `table` has a line for each piece: its score, a tab, and the piece. `None` if it has not.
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

    /// Cuts the text into the pieces whose scores have the largest sum.
    pub fn of(&self, text: &str) -> [i64; LENGTH] {
        let text = text.to_lowercase();
        let text = text.chars().filter(|it| !it.is_ascii_punctuation());
        let text: String = text.nfkc().collect();
        let words =
            text.split_whitespace().flat_map(|word| std::iter::once(SPACE).chain(word.chars()));
        let letters: Vec<char> = words.collect();
        // For each place: the best sum up to there, and where its last piece begins.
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

    /// The token of a piece, or one for each byte of an unknown character.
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
            let end = all.iter().position(|it| *it == END).expect("it ends");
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
