//! HTML pages and their static assets, which are compiled into the program.
//!
//! A page pins every asset by its hash (Subresource Integrity), and loads all of them at startup.
//! Another account that binds the port before or after the node can therefore neither serve code to
//! a genuine page, nor plant it in the browser's cache.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{SHA256, digest};

use crate::message::Response;

/// The line of a page's HTML that is replaced by the elements that load its assets.
pub const ASSETS_PLACEHOLDER: &str = "<!-- assets -->";
/// The style sheet that all pages share.
pub const BASE_STYLE: &str = include_str!("web/base.css");

/// Embeds files of the calling crate's `web` directory as a `&[Asset]`.
#[macro_export]
macro_rules! assets {
    ($($path:literal),* $(,)?) => {
        &[$($crate::page::Asset {
            path: $path,
            content: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/web/", $path)),
        }),*]
    };
}

/// The assets that every page loads.
const SHARED_ASSETS: &[Asset] = assets!["base.css", "api.js", "bytes.js", "dom.js"];

pub(crate) static DASHBOARD: Page = Page {
    path: "",
    html: include_str!("web/dashboard/index.html"),
    assets: assets![
        "dashboard/events.js",
        "dashboard/files.js",
        "dashboard/format.js",
        "dashboard/jobs.js",
        "dashboard/main.js",
        "dashboard/rates.js",
        "dashboard/ring.js",
        "dashboard/style.css",
    ],
};

/// A style sheet or an ES module. Assets hold no secrets, and are served without a token.
pub struct Asset {
    /// The URL path below `/static/`.
    pub path: &'static str,
    /// The source text.
    pub content: &'static str,
}

/// An HTML page.
pub struct Page {
    /// The URL path, without the leading slash.
    pub path: &'static str,
    /// The document, which contains [`ASSETS_PLACEHOLDER`].
    pub html: &'static str,
    /// Its own assets. Style sheets apply in this order, and `main.js` is the entry point.
    pub assets: &'static [Asset],
}

impl Asset {
    fn is_style_sheet(&self) -> bool {
        self.path.ends_with(".css")
    }

    /// Returns the attributes that locate and pin the asset. `url_attribute` is `href` or `src`.
    fn attributes(&self, url_attribute: &str) -> String {
        let hash = BASE64_STANDARD.encode(digest(&SHA256, self.content.as_bytes()));
        format!(r#"{url_attribute}="/static/{}" integrity="sha256-{hash}""#, self.path)
    }

    pub(crate) fn response(&self) -> Response {
        let content_type = if self.is_style_sheet() {
            "text/css; charset=utf-8"
        } else {
            "text/javascript; charset=utf-8"
        };
        Response::new(200, content_type, self.content)
    }
}

impl Page {
    /// Returns the shared assets, followed by the page's own.
    pub(crate) fn all_assets(&self) -> impl Iterator<Item = &'static Asset> {
        SHARED_ASSETS.iter().chain(self.assets)
    }

    pub(crate) fn response(&self) -> Response {
        // An `import` cannot state a hash, but it uses the preloaded module, which was verified.
        let links = self.all_assets().map(|asset| {
            let relation = if asset.is_style_sheet() { "stylesheet" } else { "modulepreload" };
            format!(r#"<link rel="{relation}" {}>"#, asset.attributes("href"))
        });
        let entry_points = self.assets.iter().filter(|asset| asset.path.ends_with("/main.js"));
        let scripts = entry_points
            .map(|asset| format!(r#"<script type="module" {}></script>"#, asset.attributes("src")));
        let elements: Vec<String> = links.chain(scripts).collect();
        let html = self.html.replace(ASSETS_PLACEHOLDER, &elements.join("\n  "));
        Response::new(200, "text/html; charset=utf-8", html)
    }
}
