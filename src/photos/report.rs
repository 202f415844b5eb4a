//! `classify --report`: a self-contained HTML file that shows thumbnails grouped by label.

use std::io::{BufWriter, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_client::ClientError;
use dlc_client::images::files;
use dlc_client::images::files::{Content, Found};
use dlc_http::PAGE_HEAD;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use rayon::prelude::*;
use serde_json::{Value, json};

const TEMPLATE: &str = include_str!("web/report.html");
/// The first bytes of every report. They identify a file as a report that may be overwritten.
pub const START: &str = "<!doctype html><!-- a report of `dlc classify` -->";
/// The template's placeholder for the JSON data.
const DATA: &str = "DATA";
/// The side of a thumbnail, in pixels. 10,000 thumbnails take about 60 MB.
const SIDE: u32 = 144;
const QUALITY: u8 = 50;
/// How many thumbnails are held in memory at once.
const TOGETHER: usize = 256;

/// An image and its classification result.
pub struct Shown<'a> {
    /// The image file.
    pub file: &'a Found,
    /// The top label and its probability, or the reason why classification failed.
    pub best: Result<&'a (String, f32), &'a str>,
}

/// Writes the report atomically. `model` names the model that produced the labels.
///
/// # Errors
///
/// Fails if the file cannot be written, or if the user interrupts the command.
pub fn write(
    target: &AtomicFile,
    model: &str,
    images: &[Shown],
    interruptible: &Interruptible,
) -> Result<(), ClientError> {
    let bar = progress::files(images.len() as u64, "report");
    let mut file = BufWriter::new(target.create()?);
    let (start, end) = TEMPLATE.split_once(DATA).expect("the template has the placeholder");
    // The page resolves relative image paths against this URL.
    let folder = std::env::current_dir().unwrap_or_default();
    let folder = format!("file://{}/", folder.display());
    let start = format!(
        "{START}{PAGE_HEAD}{start}{{\"folder\":{},\"model\":{},\"images\":[",
        escaped(&json!(folder)),
        escaped(&json!(model))
    );
    let failed = |error| target.error(error);
    file.write_all(start.as_bytes()).map_err(failed)?;
    for (number, part) in images.chunks(TOGETHER).enumerate() {
        interruptible.check()?;
        let describe = |image| {
            let text = escaped(&describe(image));
            bar.inc(1);
            text
        };
        let texts: Vec<String> = part.par_iter().with_max_len(1).map(describe).collect();
        let comma = if number > 0 { "," } else { "" };
        write!(file, "{comma}{}", texts.join(",")).map_err(failed)?;
    }
    write!(file, "]}}{end}").map_err(failed)?;
    file.flush().map_err(failed)?;
    Ok(target.commit()?)
}

/// Serializes JSON so that it is safe to embed in a `script` element.
fn escaped(json: &Value) -> String {
    json.to_string().replace('<', "\\u003c")
}

fn describe(image: &Shown) -> Value {
    let path = files::readable(&image.file.path);
    match image.best {
        Ok((label, share)) => json!({
            "file": path, "label": label, "share": share, "thumbnail": thumbnail(image.file),
        }),
        Err(why) => json!({ "file": path, "error": why }),
    }
}

/// Returns a Base64-encoded JPEG thumbnail, or `None` if the file can no longer be decoded.
fn thumbnail(file: &Found) -> Option<String> {
    let Content::Image(image) = files::read(file) else {
        return None;
    };
    let copy = files::small_copy(&image.bytes, SIDE, QUALITY).ok()?;
    Some(BASE64_STANDARD.encode(copy))
}
