//! The `console` blocks of the guides, which tests replay.

/// A command in a guide, with its prompt, and the output that is shown for it.
pub struct Step {
    pub input: String,
    pub expected: Vec<String>,
}

/// Returns the steps of each `console` block in `markdown`.
pub fn parse(markdown: &str) -> Vec<Vec<Step>> {
    markdown.split("```console\n").skip(1).map(parse_block).collect()
}

fn parse_block(block: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines().take_while(|line| *line != "```") {
        if line.starts_with("$ ") || line.starts_with("dlc> ") {
            steps.push(Step { input: line.into(), expected: Vec::new() });
        } else if line != "..." {
            steps.last_mut().expect("a block begins with a command").expected.push(line.into());
        }
    }
    steps
}

impl Step {
    /// Whether `output` has the lines that the guide shows, in this order. `normalize` removes what
    /// differs between runs.
    pub fn is_shown_in(&self, output: &str, normalize: fn(&str) -> String) -> bool {
        let mut lines = output.lines().map(normalize);
        self.expected.iter().all(|shown| {
            let is_shortened = shown.ends_with('…');
            let shown = normalize(shown);
            shown.is_empty()
                || lines.any(|line| line == shown || is_shortened && line.starts_with(&shown))
        })
    }
}

/// Replaces each time, rate and size in `text` by `TIME`, `RATE` or `SIZE`.
pub fn mask_measurements(text: &str) -> String {
    let mut masked: Vec<String> = Vec::new();
    for word in text.split_inclusive([' ', '\n']) {
        let unit = word.trim_end_matches([' ', '\n', ',', ')']);
        let mask = match unit {
            "s" | "min" | "h" => "TIME",
            "images/s" => "RATE",
            "B" | "kB" | "MB" | "GB" => "SIZE",
            _ => {
                masked.push(word.into());
                continue;
            }
        };
        let number = masked.pop().unwrap_or_default();
        let parenthesis = if number.starts_with('(') { "(" } else { "" };
        masked.push(format!("{parenthesis}{mask}{}", &word[unit.len()..]));
    }
    // A long duration has two units, such as minutes and seconds.
    let masked = masked.concat().replace("TIME TIME", "TIME");
    // A summary names its start only if that has taken long.
    masked.replace("TIME to start, then ", "")
}
