//! Removes the reasoning that a server without a parser for it leaves before an answer.

/// The opening and the closing tags, as the parsers of vLLM and SGLang know them.
const TAGS: [(&str, &str); 8] = [
    ("<think>", "</think>"),
    // Kimi-VL.
    ("◁think▷", "◁/think▷"),
    // MiniMax.
    ("<mm:think>", "</mm:think>"),
    // Magistral.
    ("[THINK]", "[/THINK]"),
    // Seed.
    ("<seed:think>", "</seed:think>"),
    // Command.
    ("<|START_THINKING|>", "<|END_THINKING|>"),
    // Gemma.
    ("<|channel>thought", "<channel|>"),
    // Harmony.
    ("<|channel|>analysis", "<|channel|>final<|message|>"),
];

/// Returns the answer in `content`, which is empty if the reasoning has not ended.
pub(super) fn remove(content: &str) -> &str {
    TAGS.iter().find_map(|tags| answer_after(content, *tags)).unwrap_or(content)
}

/// Returns `None` if `content` has no reasoning in these tags.
fn answer_after<'a>(content: &'a str, (opening, closing): (&str, &str)) -> Option<&'a str> {
    let start = content.trim_start();
    let has_opening = start.starts_with(opening);
    let Some((before, answer)) = content.split_once(closing) else {
        return has_opening.then_some("");
    };
    // If the chat template has the opening tag, the content has only the closing tag. But the model
    // may also have read a tag in the image, and have put it into its JSON, after an opening tag,
    // or into a sentence.
    let is_in_sentence = before.ends_with([' ', '"', '\'', '`', '(']);
    let is_quoted = start.starts_with(['{', '`']) || before.contains(opening) || is_in_sentence;
    (has_opening || !is_quoted).then(|| answer.trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasoning_in_any_tags_is_removed_and_a_quoted_tag_is_not() {
        for (opening, closing) in TAGS {
            assert_eq!(remove(&format!("{opening}Dark.\n{closing}\nblack")), "black");
            assert_eq!(remove(&format!("Dark.\n{closing}black")), "black");
            assert_eq!(remove(&format!("{opening}Dark.")), "");
            let quoted = format!("The slide says {closing} twice.");
            assert_eq!(remove(&quoted), quoted);
        }
    }
}
