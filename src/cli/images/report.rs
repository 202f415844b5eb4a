//! `classify --report`: a self-contained HTML file that shows thumbnails grouped by label.

use std::io::{BufWriter, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_client::ClientError;
use dlc_client::images::files;
use dlc_client::images::files::{FileContent, InputError, InputFile};
use dlc_http::assets::{ASSETS_PLACEHOLDER, GALLERY_MODULES, GALLERY_STYLE};
use dlc_util::atomic_file::AtomicFile;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use rayon::prelude::*;
use serde_json::{Value, json};

use super::classified::ClassifiedImage;
use crate::CommandError;

const TEMPLATE: &str = include_str!("../web/report/index.html");
const STYLE: &str = include_str!("../web/report/style.css");
const SCRIPT: &str = include_str!("../web/report/main.js");
/// The first bytes of every report. They identify a file as a report that may be overwritten.
pub(super) const SIGNATURE: &str = "<!doctype html><!-- a report of `dlc classify` -->";
/// The template's placeholder for the JSON data.
const PLACEHOLDER: &str = "DATA";
/// The side of a thumbnail, in pixels. 10,000 thumbnails take about 60 MB.
const THUMBNAIL_SIDE: u32 = 144;
const JPEG_QUALITY: u8 = 50;
/// How many thumbnails are held in memory at once.
const CHUNK_IMAGES: usize = 256;

/// Writes the report atomically. `model` names the model that produced the labels.
///
/// # Errors
///
/// Fails if the file cannot be written, an input directory is lost, or the user interrupts the
/// command.
pub(super) fn write(
    target: &AtomicFile,
    model: &str,
    images: &[ClassifiedImage],
    interruptible: &Interruptible,
) -> Result<(), CommandError> {
    let bar = progress::files(images.len() as u64, "report");
    let mut file = BufWriter::new(target.create()?);
    let (start, end) = TEMPLATE.split_once(PLACEHOLDER).expect("the template has the placeholder");
    let script = bundle_script();
    let assets =
        format!(r#"<style>{GALLERY_STYLE}{STYLE}</style><script type="module">{script}</script>"#);
    let start = start.replace(ASSETS_PLACEHOLDER, &assets);
    // The page resolves relative image paths against this URL.
    let base_url = std::env::current_dir().unwrap_or_default();
    let base_url = format!("file://{}/", base_url.display());
    let start = format!(
        "{SIGNATURE}{start}{{\"folder\":{},\"model\":{},\"images\":[",
        to_script_json(&json!(base_url)),
        to_script_json(&json!(model))
    );
    let write_error = |error| target.error(error);
    file.write_all(start.as_bytes()).map_err(write_error)?;
    for (index, chunk) in images.chunks(CHUNK_IMAGES).enumerate() {
        interruptible.check().map_err(ClientError::from)?;
        let describe = |image| {
            let text = describe(image).map(|json| to_script_json(&json));
            bar.inc(1);
            text
        };
        let texts = chunk.par_iter().with_max_len(1).map(describe);
        let texts: Vec<String> = texts.collect::<Result<_, _>>()?;
        let _watch = progress::watch(target.display_path.as_ref());
        let comma = if index > 0 { "," } else { "" };
        write!(file, "{comma}{}", texts.join(",")).map_err(write_error)?;
    }
    write!(file, "]}}{end}").map_err(write_error)?;
    let _watch = progress::watch(target.display_path.as_ref());
    // A network file system may report a full disk only now.
    file.flush().and_then(|()| file.get_ref().sync_all()).map_err(write_error)?;
    Ok(target.commit()?)
}

/// Joins the modules into one, because the report is a single file. Each import takes one line.
fn bundle_script() -> String {
    let lines =
        GALLERY_MODULES.into_iter().chain([SCRIPT]).flat_map(|script| script.split_inclusive('\n'));
    lines.filter(|line| !line.starts_with("import ")).collect()
}

/// Serializes JSON so that it is safe to embed in a `script` element.
fn to_script_json(json: &Value) -> String {
    json.to_string().replace('<', "\\u003c")
}

/// Fails only if the image's directory is lost.
fn describe(image: &ClassifiedImage) -> Result<Value, InputError> {
    let path = files::escape_path(&image.file.path);
    let (label, probability) = match image.prediction {
        Ok(best) => best,
        Err(reason) => return Ok(json!({ "file": path, "error": reason })),
    };
    match thumbnail(image.file) {
        Ok(thumbnail) => Ok(json!({
            "file": path, "group": image.group, "label": label, "confidence": probability,
            "thumbnail": thumbnail,
        })),
        Err(lost @ InputError::Lost { .. }) => Err(lost),
        Err(error) => Ok(json!({ "file": path, "error": error.to_string() })),
    }
}

/// Returns a Base64-encoded JPEG thumbnail, or `None` if the file cannot be decoded here.
fn thumbnail(file: &InputFile) -> Result<Option<String>, InputError> {
    let content = files::read(file, |_| {})?;
    file.check_unchanged()?;
    let FileContent::Image(image) = content else {
        return Ok(None);
    };
    let jpeg = files::square_thumbnail(&image.bytes, THUMBNAIL_SIDE, JPEG_QUALITY);
    Ok(jpeg.ok().map(|jpeg| BASE64_STANDARD.encode(jpeg)))
}
