//! A unigram model of SentencePiece, as in `spiece.model`.
//!
//! See Kudo, "Subword Regularization" (2018), and `sentencepiece_model.proto`. The crate
//! `tokenizers` has such a model too, but cannot read this file, and gives other tokens: it
//! normalizes whole graphemes, and breaks ties between segmentations in 64 bits instead of 32.

use std::collections::HashMap;

use dlc_model::onnx::OnnxError;
use dlc_model::onnx::protobuf::{get_bytes, get_integer, get_repeated};

use crate::{SENTENCEPIECE_FILE, TokenizerError, invalid, unsupported};

// The fields of `ModelProto`.
const PIECES: u64 = 1;
const TRAINER: u64 = 2;
const NORMALIZER: u64 = 3;
// The fields of a piece, and its types.
const TEXT: u64 = 1;
const SCORE: u64 = 2;
const TYPE: u64 = 3;
const NORMAL: u64 = 1;
const UNKNOWN: u64 = 2;
const CONTROL: u64 = 3;
const BYTE: u64 = 6;
/// The field of `NormalizerSpec` with the table of replacements.
const CHARACTER_MAP: u64 = 2;
/// The options that must have their default value: each message, field and value.
const DEFAULT_OPTIONS: [(u64, u64, u64); 5] = [
    // `model_type` is unigram, and `treat_whitespace_as_suffix` is off.
    (TRAINER, 3, 1),
    (TRAINER, 24, 0),
    // `add_dummy_prefix`, `remove_extra_whitespaces` and `escape_whitespaces` are on.
    (NORMALIZER, 3, 1),
    (NORMALIZER, 4, 1),
    (NORMALIZER, 5, 1),
];
/// How much lower a character without a piece scores than the rarest piece.
const UNKNOWN_PENALTY: f32 = 10.0;

/// A loaded model. Its tokens are called *pieces*.
pub(crate) struct SentencePiece<'a> {
    /// The id and the log probability of each piece of text.
    pieces: HashMap<&'a str, (u32, f32)>,
    piece_bytes_max: usize,
    /// The id of each byte. They encode the characters that have no piece.
    bytes: Vec<u32>,
    unknown_score: f32,
    character_map: CharacterMap<'a>,
}

/// The last piece of the best segmentation that ends at some byte of a text.
#[derive(Clone, Copy)]
struct Step {
    /// The score of the whole segmentation.
    score: f32,
    start: usize,
    /// `None` for a character that has no piece.
    id: Option<u32>,
}

impl<'a> SentencePiece<'a> {
    pub(crate) fn parse(file: &'a [u8]) -> Result<SentencePiece<'a>, TokenizerError> {
        let malformed = || invalid(SENTENCEPIECE_FILE, "it is not a SentencePiece model");
        let field =
            |message, number| get_bytes(message, number).map_err(|_: OnnxError| malformed());
        for (message, number, default) in DEFAULT_OPTIONS {
            if get_integer(field(file, message)?, number).is_some_and(|value| value != default) {
                return Err(unsupported("its spiece.model has unusual options"));
            }
        }
        let mut pieces = HashMap::new();
        let mut bytes = Vec::new();
        for (id, piece) in (0..).zip(get_repeated(file, PIECES).map_err(|_| malformed())?) {
            let text = str::from_utf8(field(piece, TEXT)?).map_err(|_| malformed())?;
            let score = field(piece, SCORE)?.try_into().map_or(0.0, f32::from_le_bytes);
            match get_integer(piece, TYPE).unwrap_or(NORMAL) {
                NORMAL => drop(pieces.insert(text, (id, score))),
                BYTE if text == format!("<0x{:02X}>", bytes.len()) => bytes.push(id),
                UNKNOWN | CONTROL => {}
                _ => return Err(unsupported(format!("its spiece.model has the symbol {text:?}"))),
            }
        }
        let piece_bytes_max = pieces.keys().map(|text| text.len()).max();
        let piece_bytes_max = piece_bytes_max.filter(|bytes| *bytes > 0).ok_or_else(malformed)?;
        if bytes.len() != 256 {
            return Err(unsupported("its spiece.model cannot encode bytes"));
        }
        let score_min = pieces.values().map(|(_, score)| *score).fold(f32::MAX, f32::min);
        let character_map = CharacterMap::parse(field(field(file, NORMALIZER)?, CHARACTER_MAP)?);
        Ok(SentencePiece {
            pieces,
            piece_bytes_max,
            bytes,
            unknown_score: score_min - UNKNOWN_PENALTY,
            character_map: character_map.ok_or_else(malformed)?,
        })
    }

    /// Returns the id of the piece `text`.
    pub(crate) fn find(&self, text: &str) -> Option<u32> {
        self.pieces.get(text).map(|(id, _)| *id)
    }

    /// Returns the ids of the most probable segmentation of `text`.
    pub(crate) fn encode(&self, text: &str) -> Vec<u32> {
        let text = self.normalize(text);
        let steps = self.search(&text);
        let mut ids = Vec::new();
        let mut end = text.len();
        while end > 0 {
            let step = steps[end].expect("each character has a step");
            let bytes = text[step.start..end].bytes().rev();
            match step.id {
                Some(id) => ids.push(id),
                None => ids.extend(bytes.map(|byte| self.bytes[usize::from(byte)])),
            }
            end = step.start;
        }
        ids.reverse();
        ids
    }

    /// Applies the character map, and begins each word with `▁` instead of spaces.
    fn normalize(&self, mut text: &str) -> String {
        let mut replaced = String::new();
        while let Some(first) = text.chars().next() {
            let (replacement, rest) = self
                .character_map
                .replace_prefix(text)
                .unwrap_or_else(|| text.split_at(first.len_utf8()));
            replaced += replacement;
            text = rest;
        }
        let words = replaced.split(' ').filter(|word| !word.is_empty());
        let marked = String::from_iter(words.flat_map(|word| ["▁", word]));
        marked.trim_end_matches('▁').into()
    }

    /// Returns the best step that ends at each byte of `text`, by the Viterbi algorithm.
    fn search(&self, text: &str) -> Vec<Option<Step>> {
        let mut steps: Vec<Option<Step>> = vec![None; text.len() + 1];
        for (start, first) in text.char_indices() {
            let before = steps[start].map_or(0.0, |step| step.score);
            let first_end = start + first.len_utf8();
            for (end, best) in (first_end..).zip(&mut steps[first_end..]).take(self.piece_bytes_max)
            {
                let (id, score) = match text.get(start..end).and_then(|part| self.pieces.get(part))
                {
                    Some((id, score)) => (Some(*id), before + score),
                    None if end == first_end => (None, before + self.unknown_score),
                    None => continue,
                };
                if best.is_none_or(|best| score > best.score) {
                    *best = Some(Step { score, start, id });
                }
            }
        }
        steps
    }
}

/// The replacements that normalize a text, for example to NFKC. The keys are a double-array trie
/// in the layout of the library darts-clone, whose values are offsets into `replacements`.
struct CharacterMap<'a> {
    units: &'a [[u8; 4]],
    /// Texts that each end with a zero byte.
    replacements: &'a str,
}

impl<'a> CharacterMap<'a> {
    fn parse(blob: &'a [u8]) -> Option<CharacterMap<'a>> {
        let Some((size, rest)) = blob.split_first_chunk() else {
            return Some(CharacterMap { units: &[], replacements: "" });
        };
        let (trie, replacements) = rest.split_at_checked(u32::from_le_bytes(*size) as usize)?;
        Some(CharacterMap {
            units: trie.as_chunks().0,
            replacements: str::from_utf8(replacements).ok()?,
        })
    }

    /// Returns the replacement of the longest key that `text` begins with, and the text after it.
    fn replace_prefix<'t>(&self, text: &'t str) -> Option<(&'a str, &'t str)> {
        const LABEL: u32 = 1 << 31 | 0xff;
        const HAS_VALUE: u32 = 1 << 8;
        const VALUE: u32 = !(1 << 31);
        let unit_at = |index: u32| self.units.get(index as usize).copied().map(u32::from_le_bytes);
        // Bit 9 says that the offset in the upper 22 bits is in multiples of 256.
        let offset = |unit: u32| (unit >> 10) << ((unit & 1 << 9) >> 6);
        let mut children = offset(unit_at(0)?);
        let mut longest = None;
        for (index, byte) in text.bytes().map(u32::from).enumerate() {
            let Some(unit) = unit_at(children ^ byte).filter(|unit| unit & LABEL == byte) else {
                break;
            };
            children ^= byte ^ offset(unit);
            if unit & HAS_VALUE != 0 {
                longest = Some((unit_at(children)? & VALUE, index + 1));
            }
        }
        let (start, length) = longest?;
        let (replacement, _) = self.replacements.get(start as usize..)?.split_once('\0')?;
        Some((replacement, text.get(length..)?))
    }
}
