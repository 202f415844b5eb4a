//! Keeps a spreadsheet from running a cell of a CSV file as a formula (*CSV injection*).
//!
//! A file name gets the prefix `./`, with which it still names its file. Any other text gets a
//! quote. A text that looks escaped already is escaped again, so that reading restores every text.

use std::borrow::Cow;

/// The prefix that turns a cell into plain text.
#[derive(Clone, Copy, Debug)]
pub enum FormulaEscape {
    /// For the name of a file.
    Path,
    /// For any other text.
    Text,
}

impl FormulaEscape {
    /// Returns the cell for `text`.
    pub fn apply(self, text: &str) -> Cow<'_, str> {
        if self.is_needed(text) { format!("{}{text}", self.prefix()).into() } else { text.into() }
    }

    /// Returns the text of a `cell`.
    pub fn undo(self, cell: &str) -> &str {
        cell.strip_prefix(self.prefix()).filter(|text| self.is_needed(text)).unwrap_or(cell)
    }

    fn prefix(self) -> &'static str {
        match self {
            FormulaEscape::Path => "./",
            FormulaEscape::Text => "'",
        }
    }

    fn is_needed(self, text: &str) -> bool {
        let text = text.trim_start_matches(self.prefix()).trim();
        // Japanese spreadsheets also accept the full-width signs.
        let rest = text.strip_prefix(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
        rest.is_some_and(|rest| !rest.is_empty()) && text.parse::<f64>().is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_are_escaped_and_numbers_are_not() {
        for text in ["=1+1", "+A1&B1", "-2+3", "@SUM(1)", "\t=1", " -x", "＝1"] {
            assert_eq!(FormulaEscape::Text.apply(text), format!("'{text}"));
            assert_eq!(FormulaEscape::Path.apply(text), format!("./{text}"));
        }
        for text in ["", "-", "-1.5", "+3", "-1e-7", "a=b", "'tis", "./a.png"] {
            assert_eq!(FormulaEscape::Text.apply(text), text);
            assert_eq!(FormulaEscape::Path.apply(text), text);
        }
    }

    #[test]
    fn every_text_is_restored() {
        for escape in [FormulaEscape::Path, FormulaEscape::Text] {
            for text in ["=a", "'=a", "''=a", "./=a", "././=a", "'a", "./a", "'-1", "./'=a"] {
                assert_eq!(escape.undo(&escape.apply(text)), text);
            }
        }
    }
}
