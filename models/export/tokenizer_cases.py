"""Prints data/fixtures/sentencepiece.jsonl: texts, and their token IDs by the reference tokenizer.

Usage: tokenizer_cases.py spiece.model

Needs `pip install sentencepiece`, and spiece.model of google/siglip-base-patch16-224.
"""

import json
import re
import string
import sys

import sentencepiece

TEXTS = [
    "a photo showing a tulip.",
    "Two DOGS, running on the beach!",
    "it's a 3-year-old's birthday (2019/07/04)",
    "café cafe\u0301 Straße İstanbul ΟΔΟΣ",
    "Блюдо, 猫と犬, 고양이, قطة, חתול, बिल्ली",
    "ｆｕｌｌ－ｗｉｄｔｈ！ ﬁsh ½ ² ™ … “quoted” — dash",
    "🌷 👨\u200d👩\u200d👧 ❤\ufe0f",
    "antidisestablishmentarianism xqzzyx 1234567890",
    " leading\tand\n trailing\u00a0\u3000 ",
    "soft\u00adhyphen word\u2060joiner \u202eoverride",
    "???",
    "a very long text " * 20,
]
# Control characters, spaces and invisible characters, each at the start of a text and in a word.
SPECIAL = [*range(0x21), *range(0x7F, 0xA1), 0x1680, *range(0x2000, 0x2010), 0x2028, 0x2029]
SPECIAL += [0x2581, 0xFEFF, 0xFF5E, 0xFFFD]


def canonicalize(text):
    """The steps of `SiglipTokenizer` in `transformers` that precede SentencePiece."""
    text = text.lower().translate(str.maketrans("", "", string.punctuation))
    return re.sub(r"\s+", " ", text).strip()


def main():
    model = sentencepiece.SentencePieceProcessor(model_file=sys.argv[1])
    for text in TEXTS + [f"{chr(code)}tu{chr(code)}lip" for code in SPECIAL]:
        print(json.dumps([text, model.encode(canonicalize(text))]))


if __name__ == "__main__":
    main()
