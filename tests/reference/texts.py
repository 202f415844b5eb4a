"""Generates texts on which tokenizers tend to differ."""

import random
import string

WORDS = (
    "a photo of the cat dog's t-shirt/top it's we'll DON'T sunflowers field New York iPhone15 "
    "1,000.50 3x4 <b>bold</b> e-mail@example.org C++ #tag (two) tulips crème naïve straße İstanbul "
    "ΟΔΥΣΣΕΥΣ Ελλάδα кошка ПРИВЕТ 猫 東京タワー ｶﾞｷﾞ 고양이 قطة חתול बिल्ली แมว ﬁne ½ ™ ㍿ ＡＢＣ！ ǅ"
).split()
EMOJI = ["🐈", "🌻🌻", "👍🏽", "👨‍👩‍👧", "❤️", "🇩🇪", "1️⃣", "™️", "☕"]
# These tokens have a meaning of their own in CLIP, SigLIP or SigLIP 2.
MARKERS = ["<|endoftext|>", "<|startoftext|>", "</s>", "<unk>", "<eos>", "<pad>", "<0x41>", "▁"]
SEPARATORS = [" "] * 12 + ["", "  ", "\t", "\n", "\r\n", "\u00a0", "\u3000", "\u200b", "\x1f", ", "]
# The first and the last code point of Latin letters, combining marks, Greek and Cyrillic, Indic
# scripts, Hangul's letters, punctuation and symbols, Chinese, full-width forms, and pictographs.
BLOCKS = [
    (0xA0, 0x24F),
    (0x300, 0x36F),
    (0x370, 0x4FF),
    (0x900, 0xE7F),
    (0x1100, 0x11FF),
    (0x2000, 0x27BF),
    (0x4E00, 0x9FFF),
    (0xFF00, 0xFFEF),
    (0x1F300, 0x1F64F),
]


def draw_word(generator):
    kind = generator.random()
    if kind < 0.55:
        word = generator.choice(WORDS)
        return generator.choice([word, word, word.upper(), word.title()])
    if kind < 0.65:
        return generator.choice(EMOJI)
    if kind < 0.77:
        return "".join(generator.choices(string.punctuation, k=generator.randint(1, 4)))
    if kind < 0.85:
        return generator.choice(string.ascii_letters + string.digits) * generator.randint(2, 40)
    if kind < 0.87:
        return generator.choice(MARKERS)
    first, last = generator.choice(BLOCKS)
    return "".join(chr(generator.randint(first, last)) for _ in range(generator.randint(1, 5)))


def generate(count, seed=0):
    """Returns `count` texts. About a tenth of them are too long for any text tower."""
    generator = random.Random(seed)
    texts = ["", " ", "...", "a" * 5000]
    while len(texts) < count:
        words = generator.randint(60, 200) if generator.random() < 0.1 else generator.randint(1, 10)
        parts = [generator.choice(["", "", "", " "])]
        for _ in range(words):
            parts += [draw_word(generator), generator.choice(SEPARATORS)]
        texts.append("".join(parts[: generator.choice([-1, None])]))
    return texts
