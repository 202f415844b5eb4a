//! `classify --report`: a page that shows all images by label, in one file that needs no server.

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
/// How each page begins.
pub const START: &str = "<!doctype html><!-- a report of `dlc classify` -->";
/// Stands for the images in the template.
const DATA: &str = "DATA";
/// Side of a thumbnail, in pixels. 10,000 of them take about 60 MB.
const SIDE: u32 = 144;
const QUALITY: u8 = 50;
/// Images whose thumbnails are in memory at once.
const TOGETHER: usize = 256;

/// An image with its best label, or the reason why it has none.
pub struct Shown<'a> {
    pub file: &'a Found,
    pub best: Result<&'a (String, f32), &'a str>,
}

/// Writes the page. `model` is the network that has given the labels.
pub fn write(
    target: &AtomicFile,
    model: &str,
    images: &[Shown],
    interruptible: &Interruptible,
) -> Result<(), ClientError> {
    let bar = progress::files(images.len() as u64, "draw");
    let mut file = BufWriter::new(target.create()?);
    let (start, end) = TEMPLATE.split_once(DATA).expect("it is in the template");
    // The browser adds the paths of the user to it.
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

/// JSON that a page can have in a `script` element.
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

/// `None` if the file has changed meanwhile.
fn thumbnail(file: &Found) -> Option<String> {
    let Content::Image(image) = files::read(file) else {
        return None;
    };
    let copy = files::small_copy(&image.bytes, SIDE, QUALITY).ok()?;
    Some(BASE64_STANDARD.encode(copy))
}
