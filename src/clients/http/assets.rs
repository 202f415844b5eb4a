//! The dashboard's page and its static assets, which are compiled into the program.
//!
//! The page pins every asset by its hash (Subresource Integrity), and loads all of them at startup.
//! Another account that binds the port before or after the node can therefore neither serve code to
//! a genuine page, nor plant it in the browser's cache.

use std::collections::BTreeMap;

use askama::Template;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_evaluation::tile;
use ring::digest::{SHA256, digest};
use serde_json::json;

use crate::message::Response;

/// Embeds files of the directory `web` as a `&[Asset]`, followed by the style sheet of tiles.
macro_rules! assets {
    ($($path:literal),* $(,)?) => {
        &[
            $(Asset { path: $path, content: include_str!(concat!("web/", $path)) },)*
            Asset { path: "tiles.css", content: tile::STYLE },
        ]
    };
}

/// All embedded assets. Style sheets apply in this order, and `main.js` is the entry point.
const ASSETS: &[Asset] = assets![
    "base.css",
    "api.js",
    "bytes.js",
    "dom.js",
    "location.js",
    "dashboard/events.js",
    "dashboard/files.js",
    "dashboard/format.js",
    "dashboard/jobs.js",
    "dashboard/load.js",
    "dashboard/main.js",
    "dashboard/rates.js",
    "dashboard/ring.js",
    "dashboard/style.css",
    "job/actions.js",
    "job/details.js",
    "job/filters.js",
    "job/page.js",
    "job/results.js",
    "job/style.css",
    "job/tiles.js",
    "job/viewer.js",
];

/// A style sheet or an ES module. Assets hold no secrets, and are served without a token.
struct Asset {
    /// The URL path below `/static/`.
    path: &'static str,
    /// The source text.
    content: &'static str,
}

impl Asset {
    fn is_style_sheet(&self) -> bool {
        self.path.ends_with(".css")
    }

    fn url(&self) -> String {
        format!("/static/{}", self.path)
    }

    fn hash(&self) -> String {
        hash_source(self.content)
    }

    fn response(&self) -> Response {
        let content_type = if self.is_style_sheet() {
            "text/css; charset=utf-8"
        } else {
            "text/javascript; charset=utf-8"
        };
        Response::new(200, content_type, self.content)
    }
}

#[derive(Template)]
#[template(path = "dashboard.html")]
struct Dashboard<'a> {
    /// JSON with the URL and the hash of each module.
    import_map: &'a str,
}

/// Returns the page or the asset at `path`, which has no leading slash, if there is one.
pub(crate) fn respond(path: &str) -> Option<Response> {
    match path.strip_prefix("static/") {
        Some(path) => ASSETS.iter().find(|asset| asset.path == path).map(Asset::response),
        None => matches!(path, "" | "dashboard").then(dashboard),
    }
}

fn dashboard() -> Response {
    // Only an import map can state the hash for an `import`. A preload is not enough: if its
    // check fails, Chromium fetches the module again without one.
    let modules = ASSETS.iter().filter(|asset| !asset.is_style_sheet());
    let hashes: BTreeMap<String, String> =
        modules.map(|asset| (asset.url(), asset.hash())).collect();
    let import_map = json!({ "integrity": hashes }).to_string();
    let html = Dashboard { import_map: &import_map }.to_string();
    let response = Response::new(200, "text/html; charset=utf-8", html);
    Response { import_map_hash: Some(hash_source(&import_map)), ..response }
}

/// Returns the hash of `text` in the format of Subresource Integrity and Content Security Policy.
fn hash_source(text: &str) -> String {
    format!("sha256-{}", BASE64_STANDARD.encode(digest(&SHA256, text.as_bytes())))
}
