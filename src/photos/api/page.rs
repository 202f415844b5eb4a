//! The sorter page. `web/sorter/main.js` describes its modules.

use dlc_http::assets;
use dlc_http::page::Page;

pub(crate) static SORTER: Page = Page {
    path: "sort",
    html: include_str!("../web/sorter/index.html"),
    assets: assets![
        "gallery.css",
        "sorter/client.js",
        "sorter/contents.js",
        "sorter/crc32.js",
        "sorter/editing.js",
        "sorter/export.js",
        "sorter/format.js",
        "sorter/gallery.js",
        "sorter/import.js",
        "sorter/inference.js",
        "sorter/keyboard.js",
        "sorter/labels.js",
        "sorter/layout.js",
        "sorter/main.js",
        "sorter/paths.js",
        "sorter/persistence.js",
        "sorter/publish.js",
        "sorter/queue.js",
        "sorter/redraw.js",
        "sorter/search.js",
        "sorter/section.js",
        "sorter/session.js",
        "sorter/state.js",
        "sorter/status.js",
        "sorter/storage.js",
        "sorter/style.css",
        "sorter/thumbnails.js",
        "sorter/tile.js",
        "sorter/tips.js",
        "sorter/viewer.js",
        "sorter/widgets.js",
        "sorter/zip.js",
    ],
};
