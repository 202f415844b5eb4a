//! Finds the groups in braces of a glob: alternatives such as `{a,b}`, and ranges such as `{0..9}`.

use std::ops::Range;

/// A group in braces, by its offsets in the glob.
pub struct Group {
    /// The offsets of the whole group, including its braces.
    pub span: Range<usize>,
    /// The offsets of each alternative. A range of numbers is a single alternative.
    pub alternatives: Vec<Range<usize>>,
}

/// A glob in which a group was replaced by one of its alternatives.
pub struct Choice {
    /// The text of the glob after the replacement.
    pub glob: String,
    /// The offsets of the chosen alternative in `glob`.
    pub span: Range<usize>,
}

impl Group {
    /// Expands this brace group of `glob`: `{a,b}/*` gives `a/*` and `b/*`.
    pub fn choices<'a>(&'a self, glob: &'a str) -> impl Iterator<Item = Choice> + 'a {
        let before = &glob[..self.span.start];
        let after = &glob[self.span.end..];
        self.alternatives.iter().map(move |alternative| {
            let text = unescape_commas(&glob[alternative.clone()]);
            let span = before.len()..before.len() + text.len();
            Choice { glob: [before, &text, after].concat(), span }
        })
    }
}

/// Returns the groups of `glob` that are in no other group, in order.
pub fn groups(glob: &str) -> Vec<Group> {
    let mut groups = Vec::new();
    let mut alternatives = Vec::new();
    let mut group_start = 0;
    let mut alternative_start = 0;
    let mut depth = 0_usize;
    for (offset, mark) in marks(glob) {
        if depth == 1 && matches!(mark, ',' | '}') {
            alternatives.push(alternative_start..offset);
            alternative_start = offset + 1;
        }
        match mark {
            '{' => {
                if depth == 0 {
                    group_start = offset;
                    alternative_start = offset + 1;
                }
                depth += 1;
            }
            '}' => {
                if depth == 1 {
                    let alternatives = std::mem::take(&mut alternatives);
                    groups.push(Group { span: group_start..offset + 1, alternatives });
                }
                depth = depth.saturating_sub(1);
            }
            _ => {}
        }
    }
    groups
}

/// Returns whether the last path component of `glob` has no wildcard other than groups in braces,
/// as in `*/{cats,dogs}`.
pub(crate) fn spells_out_last_name(glob: &str) -> bool {
    let mut has_wildcard = false;
    let mut depth = 0_usize;
    for (_, mark) in marks(glob) {
        match mark {
            '{' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            '/' if depth == 0 => has_wildcard = false,
            '*' | '?' | '[' => has_wildcard = true,
            _ => {}
        }
    }
    !has_wildcard
}

/// Returns the metacharacters of `glob` with their offsets, except where they are escaped or inside
/// a character class.
fn marks(glob: &str) -> Vec<(usize, char)> {
    let mut marks = Vec::new();
    let mut letters = glob.char_indices().peekable();
    while let Some((offset, letter)) = letters.next() {
        match letter {
            '\\' => _ = letters.next(),
            '[' => {
                marks.push((offset, letter));
                letters.next_if(|(_, next)| matches!(next, '!' | '^'));
                // The first member of a class may be a `]`.
                letters.next();
                letters.find(|(_, next)| *next == ']');
            }
            '{' | ',' | '}' | '/' | '*' | '?' => marks.push((offset, letter)),
            _ => {}
        }
    }
    marks
}

/// Unescapes the commas before the first group of `alternative`. Outside braces a comma needs no
/// escape, and the backslash would end up in the glob's literal prefix (`literal_start`).
fn unescape_commas(alternative: &str) -> String {
    let end = groups(alternative).first().map_or(alternative.len(), |group| group.span.start);
    alternative[..end].replace(r"\,", ",") + &alternative[end..]
}
