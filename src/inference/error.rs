//! Errors of the libraries, worded for the person who has to fix them.

/// The first line of a message, without libtorch's C++ stack.
pub(super) fn first_line(text: &str) -> String {
    let text = text.split("Exception raised from").next().unwrap_or("");
    let line = text.lines().find(|line| !line.trim().is_empty());
    let line = line.unwrap_or("unknown error");
    line.trim().chars().take(300).collect()
}

pub(super) fn torch_error(error: tch::TchError) -> anyhow::Error {
    anyhow::anyhow!("libtorch failed: {}", first_line(&error.to_string()))
}
