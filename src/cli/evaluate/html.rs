//! What the reports of `evaluate` share: each is a self-contained HTML file without scripts.
//!
//! Labels and file names are untrusted, and pass through [`escape`].

use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_client::{Client, jobs};
use dlc_protocol::job::JobSpec;
use dlc_protocol::results::ResultSummary;
use dlc_util::atomic_file::{AtomicFile, WriteError};
use dlc_util::terminal::notice;

use crate::output_file::record_digest;

/// The first bytes of every report. They identify a file as a report that may be overwritten.
pub(super) const SIGNATURE: &str = "<!doctype html><!-- a report of `dlc evaluate` -->";
const STYLE: &str = include_str!("../web/evaluation.css");
/// A second line of defence: the browser runs no script, and makes no request.
const CONTENT_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:";

/// Writes the report with this `body` atomically, and tells the user.
///
/// # Errors
/// The file cannot be written.
pub(super) fn write(
    target: &AtomicFile,
    summary: &ResultSummary,
    body: &str,
) -> Result<(), WriteError> {
    let mut file = target.create()?;
    // A network file system may report a full disk only when the file is synced.
    let written = file.write_all(page(summary, body).as_bytes()).and_then(|()| file.sync_all());
    written.map_err(|error| target.error(error))?;
    target.commit()?;
    record_digest(&target.display_path);
    notice(&format!("the report is in {}", target.display_path));
    Ok(())
}

fn page(summary: &ResultSummary, body: &str) -> String {
    let ResultSummary { job, spec: JobSpec { model, dataset, .. }, .. } = summary;
    let title = escape(&format!("Evaluation of job {job}: {} on {dataset}", model.name));
    let digest = model.digest;
    format!(
        r#"{SIGNATURE}
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{CONTENT_POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>{STYLE}</style>
</head>
<body>
<h1>{title}</h1>
<p class="dim">Model digest: {digest}</p>
{body}</body>
</html>
"#
    )
}

/// Escapes text for an element's content or a quoted attribute.
pub(super) fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('"', "&quot;").replace('\'', "&#39;").replace(char::is_control, "\u{fffd}")
}

/// Returns a paragraph of this CSS `class` for each of `texts`.
pub(super) fn paragraphs(class: &str, texts: &[String]) -> String {
    texts.iter().map(|text| format!("<p class=\"{class}\">{}</p>\n", escape(text))).collect()
}

/// Returns an element that shows the image of a row with a longer side of `side` pixels, or
/// says that it cannot be read.
pub(super) fn thumbnail(
    client: &mut Client,
    summary: &ResultSummary,
    file: &str,
    side: u32,
) -> String {
    let jpeg = jobs::thumbnail(client, &summary.location, file, side).ok();
    match jpeg.map(|jpeg| BASE64_STANDARD.encode(jpeg)) {
        Some(data) => {
            format!("<img alt=\"{}\" src=\"data:image/jpeg;base64,{data}\">", escape(file))
        }
        None => "<div class=\"missing dim\">The image is not available</div>".into(),
    }
}
