// The photo sorter. Its visible text is for non-technical users: it says "name" for a label, and
// "sorting computer" for the node.
//
// | layer | modules |
// |---|---|
// | state | `state`, `redraw`, `storage`, `persistence`, `session` |
// | inference | `client`, `queue`, `thumbnails`, `inference` |
// | actions | `import`, `labels`, `search`, `editing`, `export`, `publish` |
// | views | `gallery`, `section`, `tile`, `contents`, `viewer`, `status`, `tips` |
// | interaction | `keyboard`, `widgets` |
// | formats | `layout`, `zip`, `crc32`, `paths`, `format` |

import { token } from "/static/api.js";
import { $ } from "/static/dom.js";
import { renderContents } from "./contents.js";
import { initEditing } from "./editing.js";
import { initExport, isZipping } from "./export.js";
import { initGallery, renderGallery } from "./gallery.js";
import { initImport } from "./import.js";
import { run } from "./inference.js";
import { initKeyboard } from "./keyboard.js";
import { initLabels, renderSuggestions } from "./labels.js";
import { initPublish } from "./publish.js";
import { redraws } from "./redraw.js";
import { initSearch } from "./search.js";
import { renderStatus } from "./status.js";
import { storage } from "./storage.js";
import { initTips, renderTip } from "./tips.js";
import { initViewer } from "./viewer.js";

redraws.addEventListener("gallery", renderGallery);
redraws.addEventListener("gallery", renderContents);
redraws.addEventListener("gallery", renderSuggestions);
redraws.addEventListener("status", renderStatus);
redraws.addEventListener("status", renderTip);

initEditing();
initExport();
initGallery();
initImport();
initKeyboard();
initLabels();
initPublish();
initSearch();
initTips();
initViewer();

const menu = document.querySelector("details");
menu.querySelector("div").onclick = () => {
  menu.open = false;
};
$("dashboard-link").href = `/?token=${token}`;
window.onbeforeunload = (event) => {
  if (storage.pendingWrites || run.total || isZipping()) event.preventDefault();
};
