//! What all reports share: each is a self-contained HTML file without scripts.
<<<<<<< Updated upstream
//!
//! Labels and file names are untrusted, and pass through [`escape`].

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_protocol::job::JobSpec;
use dlc_protocol::results::{ResultSummary, RowImage};
use dlc_protocol::source::address::redact;
use dlc_util::progress;

use crate::job::EndedJob;

/// The first bytes of every report. They identify a file as a report that may be overwritten.
pub const SIGNATURE: &str = "<!doctype html><!-- a report of `dlc evaluate` -->";
/// The longer side of a thumbnail in a report's grid of images, in pixels.
const CARD_SIDE: u32 = 256;
const STYLE: &str = include_str!("style.css");
/// The Content Security Policy of a report. Even if escaping failed, the browser would run no
/// script and make no request.
const CONTENT_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:";

/// Returns a complete HTML document with the job's title, the style sheet and `body`.
pub(super) fn page(summary: &ResultSummary, body: &str) -> String {
    let ResultSummary { job, spec: JobSpec { model, dataset, .. }, .. } = summary;
    let title = escape(&format!("Job {job}: {} on {dataset}", model.name));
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
pub(super) fn thumbnail(job: &mut impl EndedJob, image: &RowImage, side: u32) -> String {
    picture(&image.file, job.thumbnail(image, side))
}

fn picture(file: &str, jpeg: Option<Vec<u8>>) -> String {
    match jpeg.map(|jpeg| BASE64_STANDARD.encode(jpeg)) {
        Some(data) => {
            format!("<img alt=\"{}\" src=\"data:image/jpeg;base64,{data}\">", escape(&redact(file)))
        }
        None => "<div class=\"missing dim\">The image is not available</div>".into(),
    }
}

/// Returns a row of a table of classes. `cells` are HTML.
pub(super) fn table_row(label: &str, cells: &[String]) -> String {
    format!(
        "<tr><th scope=\"row\">{}</th><td>{}</td></tr>\n",
        escape(label),
        cells.join("</td><td>")
    )
}

/// Returns a grid of images. Each entry has the image of a row, and its caption in HTML. `draw`
/// gets the index of an entry and its thumbnail, and returns the JPEG to show.
pub(super) fn cards(
    job: &mut impl EndedJob,
    entries: &[(RowImage, String)],
    draw: impl Fn(usize, Vec<u8>) -> Vec<u8>,
) -> String {
    let bar = progress::files(entries.len() as u64, "report");
    let cards = bar.wrap_iter(entries.iter().enumerate()).map(|(index, (image, caption))| {
        format!(
            "<figure>{}<figcaption>{caption}<span class=\"dim\">{}</span></figcaption></figure>\n",
            picture(&image.file, job.thumbnail(image, CARD_SIDE).map(|jpeg| draw(index, jpeg))),
            escape(&redact(&image.file))
        )
    });
    format!("<div class=\"cards\">\n{}</div>\n", cards.collect::<String>())
=======

use askama::Template;
use dlc_protocol::results::ResultSummary;
use dlc_util::progress;

use crate::job::EndedJob;
use crate::tile::{Figure, Palette, Size, Thumbnail, Tile};

/// The first bytes of every report. They identify a file as a report that may be overwritten.
pub const SIGNATURE: &str = "<!doctype html><!-- a report of `dlc evaluate` -->";
pub(super) const STYLE: &str = include_str!("../web/report.css");

/// What a report says before its first section.
pub(super) struct Head<'a> {
    pub(super) summary: &'a ResultSummary,
    pub(super) headline: Option<String>,
    pub(super) remarks: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Renders a report. Control characters are replaced, because a file name could otherwise command
/// a terminal that prints the report.
pub(super) fn render(report: &impl Template) -> String {
    let is_unsafe = |character: char| character.is_control() && character != '\n';
    report.to_string().replace(is_unsafe, "\u{fffd}")
}

/// Reads the thumbnail of each tile, and draws the tiles.
pub(super) fn draw(job: &mut impl EndedJob, tiles: &[Tile], size: Size) -> Vec<Figure> {
    // The longer side of a thumbnail, in pixels.
    let side = match size {
        Size::Small => 256,
        Size::Large => 640,
    };
    let mut palette = Palette::default();
    let mut figures = Vec::new();
    for tile in progress::files(tiles.len() as u64, "report").wrap_iter(tiles.iter()) {
        let thumbnail = match job.thumbnail(tile.image(), side) {
            Some(jpeg) => Thumbnail::Jpeg(tile.paint(jpeg)),
            None => Thumbnail::Missing,
        };
        figures.push(Figure::new(tile, thumbnail, size, &mut palette));
    }
    figures
>>>>>>> Stashed changes
}
