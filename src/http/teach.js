"use strict";
// Photographs of each label, until somebody wants to see the others too.
const SHOWN = 20;
// Longer side of the copies, in pixels. The network needs less.
const SIDE = 480;
// Pixels between photographs, and rows outside of the window that are ready.
const GAP = 8, ROWS_AROUND = 4;
// Names that are buttons.
const KNOWN_SHOWN = 8;
// Milliseconds between two tries if the cluster does not answer, and before what has arrived is drawn.
const RETRY_TIME = 2000, DRAW_TIME = 300;
const $ = id => document.getElementById(id);
const token = new URLSearchParams(location.search).get("token") ?? "";
const number = value => value.toLocaleString("en");
// key → { key, file, source, copy, image, label, share, name, error }: `source` is a file of this browser, or the path of one that a
// node can read. `image` is the name of the copy in the cluster, and `name` what a person has called the photograph.
const photographs = new Map();
// Somebody may have removed a photograph while it was on its way.
const isThere = photograph => photographs.get(photograph.key) === photograph;

// Names come from other people, so they become text and never HTML.
function element(tag, attributes, ...children) {
  const made = Object.assign(document.createElement(tag), attributes);
  made.append(...children);
  return made;
}

// ---- What the browser keeps, so that a reload continues

const database = new Promise(resolve => {
  const request = indexedDB.open("photographs", 1);
  request.onupgradeneeded = () => ["photographs", "copies"].forEach(name => request.result.createObjectStore(name));
  request.onsuccess = () => resolve(request.result);
  // A private window may have none.
  request.onerror = () => resolve(null);
});
let saving = 0, isFull = false;
async function change(name, use) {
  const transaction = (await database)?.transaction(name, "readwrite");
  if (!transaction) return;
  saving += 1;
  use(transaction.objectStore(name));
  await new Promise(resolve => {
    transaction.oncomplete = resolve;
    transaction.onabort = () => { isFull = true; resolve(); };
  });
  saving -= 1;
}
const keep = all => change("photographs", store => {
  for (const { copy, tile, source, ...rest } of all.filter(isThere)) store.put(typeof source === "string" ? { ...rest, source } : rest, rest.key);
});
const keepCopies = all => change("copies", store => {
  for (const { copy, key } of all.filter(isThere)) if (copy) store.put(copy, key);
});
async function read(name) {
  const store = (await database)?.transaction(name).objectStore(name);
  if (!store) return new Map();
  const requests = [store.getAllKeys(), store.getAll()];
  await new Promise(resolve => { requests[1].onsuccess = resolve; });
  return new Map(requests[0].result.map((key, place) => [key, requests[1].result[place]]));
}

// ---- The cluster

let trouble = "", news = "";
async function ask(path, body, method = "POST") {
  const response = await fetch(`/api/${path}`, { method, body, headers: { Authorization: `Bearer ${token}` } });
  if (response.ok) return response.headers.get("Content-Type") === "image/jpeg" ? response.blob() : response.json();
  const answer = await response.json().catch(() => ({ error: `the cluster answered ${response.status}` }));
  throw Object.assign(new Error(answer.error), answer, { status: response.status });
}

// Asks until the cluster answers, or until nobody wants the answer any more.
async function insist(isWanted, path, body) {
  while (isWanted()) {
    try {
      const answer = await ask(path, body);
      trouble = "";
      return answer;
    } catch (error) {
      if (![undefined, 401, 503].includes(error.status)) throw error;
      trouble = error.status === 401 ? "This address has no valid token: run `dlc page`, and open the address that it prints."
        : "The cluster does not answer, and is asked again. If you have stopped `dlc page`, start it again.";
      say();
      await new Promise(resolve => setTimeout(resolve, RETRY_TIME));
    }
  }
  trouble = "";
}
const attempt = promise => promise.catch(error => { news = error.message; say(); });

// Handles the photographs that are pushed to it, a few at once.
function queue(atOnce, handle) {
  const waiting = [];
  let working = 0;
  const next = () => {
    while (working < atOnce && waiting.length) {
      const photograph = waiting.shift();
      working += 1;
      handle(photograph).catch(error => { photograph.error = error.message; }).finally(() => {
        working -= 1;
        keep([photograph]);
        next();
        draw();
        if (!copies.left() && !labels.left()) attempt(learn());
      });
    }
  };
  return { push: photograph => { waiting.push(photograph); next(); }, left: () => waiting.length + working };
}

// Makes the small copies.
const copies = queue(4, async photograph => {
  const { source } = photograph, isWanted = () => isThere(photograph);
  photograph.copy = typeof source === "string" ? await insist(isWanted, `photos?path=${encodeURIComponent(source)}`)
    : await shrink(source) ?? await insist(isWanted, "copy", source);
  keepCopies([photograph]);
  if (isWanted()) labels.push(photograph);
});

// `null` if this browser cannot decode the file.
async function shrink(file) {
  const bitmap = await createImageBitmap(file).catch(() => null);
  if (!bitmap) return null;
  const scale = Math.min(1, SIDE / Math.max(bitmap.width, bitmap.height));
  const [width, height] = [bitmap.width, bitmap.height].map(side => Math.max(1, Math.round(scale * side)));
  const canvas = element("canvas", { width, height }), context = canvas.getContext("2d");
  context.imageSmoothingQuality = "high";
  // As for the nodes, what is transparent is white.
  context.fillStyle = "white";
  context.fillRect(0, 0, width, height);
  context.drawImage(bitmap, 0, 0, width, height);
  bitmap.close();
  return new Promise(resolve => canvas.toBlob(resolve, "image/jpeg", 0.9));
}

// Has the cluster look at the copies.
const labels = queue(6, async photograph => {
  const answer = await insist(() => isThere(photograph), "examples", photograph.copy);
  if (answer) Object.assign(photograph, { image: answer.image, label: answer.label, share: answer.confidence, error: undefined });
});

// Learns from the names that people have given, and sorts the others. Publishes that as a network if it has a name.
let lessons = 0;
async function learn(network) {
  const lesson = ++lessons, named = Object.create(null), others = [];
  for (const photograph of photographs.values()) {
    if (!photograph.image) continue;
    if (photograph.name) (named[photograph.name] ??= []).push(photograph.image);
    else others.push(photograph);
  }
  if (Object.keys(named).length < 2) {
    if (network) throw new Error("The cluster has not yet seen the photographs with names. Wait a moment, and try again.");
    return draw();
  }
  const body = JSON.stringify({ labels: named, images: others.map(it => it.image), name: network, replace: true });
  const answer = await insist(() => lesson === lessons, "train", body).catch(error => {
    // The node has lost what it knew.
    const missing = new Set(error.missing);
    for (const photograph of photographs.values()) {
      if (!missing.has(photograph.image)) continue;
      photograph.image = undefined;
      labels.push(photograph);
    }
    throw missing.size ? new Error("The cluster looks at the photographs again, and sorts them then.") : error;
  });
  // A newer lesson is on its way.
  if (lesson !== lessons) return;
  answer.proposals.forEach(({ label, confidence }, place) => Object.assign(others[place], { label, share: confidence }));
  news = "";
  if (selected.size) say(); else show();
}

// ---- Photographs come in

// The same file may come alone, and in its folder. Keys end with the name of the file, its size and its time.
const brief = key => key.slice(key.lastIndexOf("/") + 1);
const isSame = (a, b) => a === b || a.endsWith(`/${b}`) || b.endsWith(`/${a}`);
async function add(all) {
  await started;
  // Sorted folders have copies. Who adds one alone wants to see them.
  const sorted = all.flatMap(it => /^(.+\/.+\/)\.dlc-sorted\.csv$/.exec(it.path)?.[1] ?? []);
  const files = all.filter(({ path }) => !path.endsWith(".dlc-sorted.csv") && !sorted.some(folder => path.startsWith(folder)));
  const known = new Map([...photographs.values()].filter(it => !it.error).map(it => [brief(it.key), it.key])), added = [];
  for (const { source, path, size, modified } of files) {
    const key = `${path}|${size}|${modified}`, other = known.get(brief(key));
    if (other && isSame(key, other)) continue;
    added.push({ key, file: path, source });
    photographs.set(key, added.at(-1));
  }
  keep(added);
  added.forEach(copies.push);
  news = added.length ? "" : "There is no photograph that is not here already.";
  show();
}
// Or the record of a sorted folder.
const isUseful = file => file.type.startsWith("image/") || /\.(hei[cf]|avif|arw|cr[23]|dng|nef|orf|raf|rw2|dlc-sorted\.csv)$/i.test(file.name);
const local = (source, path) => ({ source, path, size: source.size, modified: source.lastModified });

// A folder that was dropped has its files below it. What cannot be read is left out.
async function entries(entry, path = "") {
  const get = (from, method) => new Promise(resolve => from[method](resolve, () => resolve(null)));
  if (entry.isFile) {
    const file = await get(entry, "file");
    return file && isUseful(file) ? [local(file, path + entry.name)] : [];
  }
  const reader = entry.createReader(), found = [];
  for (;;) {
    const part = await get(reader, "readEntries");
    if (!part?.length) return found;
    for (const inner of part) found.push(...await entries(inner, `${path}${entry.name}/`));
  }
}

$("files").onchange = $("folder").onchange = event => {
  add([...event.target.files].filter(isUseful).map(file => local(file, file.webkitRelativePath || file.name)));
  event.target.value = "";
};
document.ondragover = event => { event.preventDefault(); document.body.classList.add("over"); };
document.ondragleave = () => document.body.classList.remove("over");
document.ondrop = async event => {
  event.preventDefault();
  document.body.classList.remove("over");
  const dropped = [...event.dataTransfer.items].map(item => item.webkitGetAsEntry()).filter(Boolean);
  add((await Promise.all(dropped.map(entry => entries(entry)))).flat());
};
$("far").onclick = async () => {
  const { folders } = $("far"), folder = await inquire(`Folder on ${location.hostname}, in ${folders.join(" or ")}:`, folders[0]);
  if (!folder) return;
  const found = ask(`photos?path=${encodeURIComponent(folder)}`);
  attempt(found.then(({ photographs }) => add(photographs.map(({ file, bytes, modified }) => ({ source: file, path: file, size: bytes, modified })))));
};

// ---- What is shown

const main = document.querySelector("main");
const near = new IntersectionObserver(changes => {
  for (const { target, isIntersecting } of changes) {
    if (!isIntersecting) continue;
    target.src = URL.createObjectURL(target.shown);
    near.unobserve(target);
  }
}, { rootMargin: "600px" });

function tile(photograph) {
  photograph.tile ??= element("button", { type: "button", className: "tile", role: "option", photograph });
  const made = photograph.tile, { name, label, share, copy, source, error, file } = photograph;
  // Until there is a copy, the browser shows the file itself if it can.
  const shown = copy ?? (error || typeof source === "string" ? undefined : source), picture = made.firstChild;
  if (!picture || picture.shown !== shown && !(copy && picture.naturalWidth)) {
    const image = shown ? element("img", { alt: "", decoding: "async", shown }) : element("i", {}, error ?? "");
    if (shown) near.observe(image);
    made.replaceChildren(image, element("div"));
  }
  const word = share >= 0.9 ? "sure" : share >= 0.5 ? "likely" : "perhaps";
  const certainty = name ? "✓ " : share == null || label === "not sure" ? "" : `${word}: `, text = file.split("/").pop();
  if (made.lastChild.textContent !== certainty + text) {
    made.lastChild.replaceChildren(element("span", { className: !name && share < 0.5 ? "warn" : "" }, certainty), text);
  }
  made.title = error ? `${file}: ${error}` : file;
  made.ariaSelected = selected.has(photograph);
  return made;
}

// label → its section
const sections = new Map();
function section(label) {
  let made = sections.get(label);
  if (made) return made;
  const count = element("span", { className: "dim" }), all = element("button", { type: "button", ariaLabel: `Select all: ${label}` }, "Select all");
  const tiles = element("div", { className: "tiles", role: "listbox", ariaMultiSelectable: true, ariaLabel: label });
  const more = element("button", { type: "button", className: "more" });
  const title = element("div", { className: "title" }, element("h2", { title: label }, `${label} `, count), all);
  made = element("section", { tiles, more, count, all, most: SHOWN }, title, tiles, more);
  more.onclick = () => {
    made.most = Infinity;
    made.style.width = "100%";
    show();
    tiles.firstChild?.focus({ preventScroll: true });
  };
  all.onclick = () => pick(made.photographs, made.photographs.some(it => !selected.has(it)));
  sections.set(label, made);
  return made;
}

// Keeps the focus where it was, also if that has moved.
function focus(focused) {
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}
function fill(parent, children) {
  if (children.length === parent.children.length && children.every((child, place) => child === parent.children[place])) return;
  const focused = document.activeElement;
  parent.replaceChildren(...children);
  focus(focused);
}

// Puts the photographs of a section into the page. Of many, only those near the window.
function place(made) {
  const { tiles, photographs, most } = made;
  let from = 0, to = most;
  if (most > SHOWN) {
    const { columns, height } = grid(), rows = Math.ceil(photographs.length / columns), top = -tiles.getBoundingClientRect().top / height;
    const within = row => Math.min(rows, Math.max(0, Math.floor(row)));
    const first = within(top - ROWS_AROUND), last = within(top + innerHeight / height + ROWS_AROUND + 1);
    tiles.style.padding = `${first * height}px 0 ${(rows - last) * height}px`;
    [from, to] = [first * columns, last * columns];
  }
  fill(tiles, photographs.slice(from, to).map((photograph, number) => Object.assign(tile(photograph), { ariaSetSize: photographs.length, ariaPosInSet: from + number + 1 })));
  // The key Tab leads to one of them, and the arrow keys to the others.
  const current = tiles.contains(document.activeElement) ? document.activeElement : tiles.firstChild;
  for (const tile of tiles.children) tile.tabIndex = tile === current ? 0 : -1;
}
let cell = { offsetWidth: 136, offsetHeight: 158 };
function grid() {
  const { offsetWidth, offsetHeight } = cell = document.querySelector(".tile") ?? cell, style = getComputedStyle(main);
  const width = main.clientWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight);
  return { columns: Math.floor((width + GAP) / (offsetWidth + GAP)), height: offsetHeight + GAP };
}
let placing = false;
window.onscroll = window.onresize = () => {
  if (placing) return;
  placing = true;
  requestAnimationFrame(() => {
    placing = false;
    for (const made of sections.values()) if (made.most > SHOWN) place(made);
  });
};

function show() {
  const groups = new Map(), names = new Set();
  for (const photograph of photographs.values()) {
    const label = photograph.name ?? photograph.label ?? (photograph.error || photograph.image ? "Without a label" : "Arriving");
    if (!groups.has(label)) groups.set(label, []);
    groups.get(label).push(photograph);
    if (photograph.name) names.add(label);
  }
  for (const label of sections.keys()) if (!groups.has(label)) sections.delete(label);
  // What people have named stays in its place. Of the other labels, the one with most photographs comes first.
  const sorted = [...groups].sort(([a, some], [b, others]) => names.has(b) - names.has(a) || !names.has(a) && others.length - some.length || a.localeCompare(b));
  // The least certain photographs come first, and those with a name come last.
  const certainty = it => it.name ? 2 : it.share ?? 0, focused = document.activeElement;
  fill(main, sorted.map(([label, all]) => {
    const made = section(label);
    made.photographs = all.sort((a, b) => certainty(a) - certainty(b));
    made.count.textContent = number(all.length);
    made.all.hidden = all.length < 3;
    made.more.hidden = all.length <= made.most;
    made.more.textContent = `Show ${number(all.length - made.most)} more`;
    return made;
  }));
  for (const made of main.children) place(made);
  focus(focused);
  say();
}

// What changes by itself does not move the photographs while somebody selects some of them.
let drawing = 0;
function draw() {
  drawing ||= setTimeout(() => { drawing = 0; if (selected.size) say(); else show(); }, DRAW_TIME);
}

function say() {
  const all = [...photographs.values()], names = new Map(), left = copies.left() + labels.left();
  for (const { name } of all) if (name) names.set(name, (names.get(name) ?? 0) + 1);
  $("empty").hidden = all.length > 0;
  for (const id of ["table", "script"]) $(id).hidden = !all.length;
  $("publish").hidden = names.size < 2;
  $("undo").hidden = !past.length;
  $("naming").hidden = !selected.size;
  $("count").textContent = `${number(selected.size)} selected:`;
  const known = [...names].sort((a, b) => b[1] - a[1]).slice(0, KNOWN_SHOWN).map(it => it[0]).sort();
  if (known.join("\n") !== $("known").names) {
    $("known").names = known.join("\n");
    $("known").replaceChildren(...known.map(name => element("button", { type: "button", onclick: () => call(name) }, name)));
  }
  Object.assign($("progress"), { hidden: !left, max: all.length, value: all.length - left });
  const hint = left ? "" : names.size === 0 ? "Select a few of a kind, and give them a name." : names.size === 1
    ? "Now name a few of another kind, and the others are sorted." : "The least certain ones come first. Select those that are wrong, and give them the right name.";
  const full = isFull ? "This browser has no room for more: what you do now is lost after a reload. " : "";
  const text = full + (trouble || news || (all.length ? `${number(all.length)} photographs. ${hint}` : ""));
  // Only a change is read aloud.
  if ($("state").textContent !== text) $("state").textContent = text;
}

// ---- Selecting and naming

const selected = new Set();
// What can be undone: photographs with the names that they had.
const past = [];
let last = null;

function pick(some, isOn) {
  for (const photograph of some) {
    if (isOn) selected.add(photograph); else selected.delete(photograph);
    if (photograph.tile) photograph.tile.ariaSelected = isOn;
  }
  news = "";
  say();
  if (!selected.size) draw();
}

main.onclick = event => {
  const photograph = event.target.closest(".tile")?.photograph;
  if (!photograph) return;
  const shown = event.shiftKey ? [...main.children].flatMap(it => it.photographs.slice(0, it.most)) : [photograph];
  const ends = [photograph, shown.includes(last) ? last : photograph].map(it => shown.indexOf(it)).sort((a, b) => a - b);
  pick(shown.slice(ends[0], ends[1] + 1), event.shiftKey || !selected.has(photograph));
  last = photograph;
};

// Changes the selected photographs, and sorts the others anew.
function apply(use) {
  const some = [...selected];
  past.push(some.map(it => [it, it.name]));
  some.forEach(use);
  selected.clear();
  finish();
  return some;
}
function finish() {
  attempt(learn());
  show();
  // The button that had the focus may be gone.
  if (!document.activeElement.checkVisibility()) document.querySelector(".tile")?.focus({ preventScroll: true });
}
function call(name) {
  $("name").value = "";
  keep(apply(photograph => { photograph.name = name; }));
}
$("naming").onsubmit = event => {
  event.preventDefault();
  const name = $("name").value.trim();
  if (name) call(name); else $("name").focus();
};
$("remove").onclick = () => {
  const removed = apply(({ key }) => photographs.delete(key));
  for (const name of ["photographs", "copies"]) change(name, store => removed.forEach(({ key }) => store.delete(key)));
};
$("undo").onclick = () => {
  const changed = past.pop(), lost = changed.map(it => it[0]).filter(it => !isThere(it));
  for (const [photograph, name] of changed) {
    photographs.set(photograph.key, photograph);
    photograph.name = name;
  }
  keep(changed.map(it => it[0]));
  keepCopies(lost);
  for (const photograph of lost) if (!photograph.image && photograph.copy) labels.push(photograph);
  selected.clear();
  finish();
};

document.onkeydown = event => {
  const focused = document.activeElement, { key } = event, isShortcut = event.ctrlKey || event.metaKey;
  if (document.querySelector("dialog").open) return;
  if (key === "Escape") return pick([...selected], false);
  if (isShortcut && key === "z" && past.length && focused.id !== "name") return $("undo").click();
  if (!focused.matches(".tile") || isShortcut || event.altKey) return;
  // Who types gives a name.
  if (key.length === 1 && key !== " " && selected.size) return $("name").focus();
  const made = focused.closest("section"), all = made.photographs.slice(0, made.most), at = all.indexOf(focused.photograph), { columns, height } = grid();
  const to = { ArrowRight: at + 1, ArrowLeft: at - 1, ArrowDown: at + columns, ArrowUp: at - columns, Home: 0, End: all.length - 1 }[key];
  if (to === undefined) return;
  event.preventDefault();
  if (!all[to]) return;
  if (!all[to].tile?.isConnected) {
    scrollBy(0, made.tiles.getBoundingClientRect().top + Math.floor(to / columns) * height - innerHeight / 2);
    place(made);
  }
  focused.tabIndex = -1;
  all[to].tile.tabIndex = 0;
  all[to].tile.focus();
  if (event.shiftKey) pick([focused.photograph, all[to]], true);
};

// ---- Results

// Resolves with what a person has answered, or with nothing. An answer fits `pattern`, which `rule` explains.
function inquire(question, value, pattern = ".*", rule = "") {
  const dialog = document.querySelector("dialog");
  $("question").textContent = question;
  Object.assign($("answer"), { value, pattern, title: rule });
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise(resolve => { dialog.onclose = () => resolve(dialog.returnValue && $("answer").value.trim()); });
}
$("publish").onclick = async () => {
  const question = "Name for what the cluster has learned. With it, the command `dlc classify --model NAME FOLDER` sorts like this page:";
  const name = await inquire(question, "", "[A-Za-z0-9_][A-Za-z0-9._\\-]{0,62}", "Letters without accents, digits, and . _ -");
  if (!name) return;
  const save = async () => {
    const { models } = await ask("models", undefined, "GET");
    if (models.some(it => it.name === name) && !confirm(`There is a network ${name}. Replace it?`)) return;
    await learn(name);
    news = `${name} is ready: dlc classify --model ${name} FOLDER`;
    say();
  };
  attempt(save());
};
function download(name, text, hint = "") {
  const link = element("a", { href: URL.createObjectURL(new Blob([text])), download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 1000);
  news = `${name} is in your downloads. ${hint}`;
  say();
}
const labelled = () => [...photographs.values()].map(it => [it.file, it.name ?? it.label ?? "", it.name ? 1 : it.share ?? ""]);
const quoted = text => /[",\n\r]/.test(text) ? `"${String(text).replaceAll('"', '""')}"` : text;
$("table").onclick = () => download("labels.csv", ["file,label,confidence", ...labelled().map(row => row.map(quoted).join(","))].join("\n") + "\n");

// What the script sorts: for each photograph, the folder of its label and then its files. A raw file and its JPEG are one photograph.
const isRaw = file => /\.(arw|cr[23]|dng|nef|orf|raf|rw2)$/i.test(file), stem = file => file.replace(/\.[^./]*$/, "");
function places() {
  const all = labelled(), raw = new Set(all.map(row => row[0]).filter(isRaw).map(stem)), groups = new Map();
  for (const row of all) {
    const key = raw.has(stem(row[0])) ? stem(row[0]) : row[0];
    groups.set(key, [...groups.get(key) ?? [], row]);
  }
  // Windows and macOS take names that differ only in capital letters for one.
  const folders = new Map(), taken = new Set();
  for (const label of [...new Set(all.map(row => row[1]))].sort()) {
    let name = label.replace(/[/\\:*?"<>|\p{Cc}]/gu, "_").replace(/^[. ]+|[. ]+$/g, "").replace(/^((aux|con|nul|prn|com\d|lpt\d)(\..*)?)?$/i, "$&_");
    while (taken.has(name.toLowerCase())) name += "-2";
    taken.add(name.toLowerCase());
    folders.set(label, name);
  }
  const best = rows => rows.reduce((a, b) => b[2] > a[2] ? b : a)[1];
  return [...groups.values()].filter(best).map(rows => [folders.get(best(rows)), ...rows.map(row => row[0].replace(/^-/, "./-"))]);
}
// What the scripts begin with. Each line after that sorts one photograph.
const SHELL = `#!/bin/sh
# Copies photographs into a folder for each label. After labels have changed, it moves the copies.
# What somebody has changed, moved or removed there stays so. No file is deleted or replaced.

# Says which copy belongs to which photograph. \`dlc classify --sort-into\` uses it too.
record=sorted/.dlc-sorted.csv

begin() { # FILE
  [ -e "$1" ] || cd ..
  [ -e "$1" ] || { echo "Run this in the folder that has the photographs." >&2; exit 1; }
  mkdir -p sorted || exit 1
  # An empty folder is filled again, so its old record must go.
  [ -n "$(ls sorted)" ] || rm -f "$record"
  touch "$record" || exit 1
}

# Whether the name $new belongs to another photograph than $1.
is_taken() {
  [ "$new" != "$old" ] || return 1
  [ -n "$old" ] || ! cmp -s "$1" "sorted/$new.\${1##*.}" || return 1
  for other in "sorted/$new".*; do [ ! -e "$other" ] || return 0; done
  return 1
}

put() { # LABEL FILE… (the files of one photograph, such as IMG.NEF and IMG.JPG)
  label=$1 old=
  shift
  for file; do
    copy=$(grep -F "\\",\\"$file\\"" "$record" | tail -n 1)
    copy=\${copy#\\"} copy=\${copy%%"\\",\\"$file\\""*}
    [ -z "$copy" ] || cmp -s "$file" "sorted/$copy" || return
    [ -z "$copy" ] || old=\${copy%.*}
  done
  name=\${1%.*} number=1
  new=$label/\${name##*/}
  while is_taken "$1"; do
    number=$((number + 1))
    new=$label/\${name##*/}-$number
  done
  mkdir -p "sorted/$label"
  if [ -n "$old" ] && [ "$old" != "$new" ]; then
    for file in "sorted/$old".*; do mv "$file" "sorted/$new\${file#"sorted/$old"}"; done
    rmdir "sorted/\${old%/*}" 2> /dev/null
  fi
  for file in "$@" "$name.xmp" "$name.AAE" "$1.xmp" \${2:+"$2.xmp"}; do
    copy=$new\${file#"$name"}
    [ -e "$file" ] || continue
    [ -e "sorted/$copy" ] || { cp -p "$file" sorted/.part && mv sorted/.part "sorted/$copy"; } || exit 1
    printf '"%s","%s"\\n' "$copy" "$file" >> "$record"
  done
}
`;
const POWERSHELL = `# Copies photographs into a folder for each label. After labels have changed, it moves the copies.
# What somebody has changed, moved or removed there stays so. No file is deleted or replaced.
$ErrorActionPreference = "Stop"

# Says which copy belongs to which photograph.
$Record = "sorted/.dlc-sorted.csv"
$Copies = @{}

function Open-Sorted($File) {
  if (-not (Test-Path -LiteralPath $File)) { Set-Location .. }
  if (-not (Test-Path -LiteralPath $File)) { throw "Run this in the folder that has the photographs." }
  New-Item -Force -ItemType Directory -Path sorted | Out-Null
  # An empty folder is filled again, so its old record does not count.
  if ((Test-Path $Record) -and (Get-ChildItem -Directory sorted)) {
    Import-Csv $Record -Header "Copy", "File" -Encoding UTF8 | ForEach-Object { $Copies[$_.File] = $_.Copy }
  }
}

function Test-Same($File, $Copy) {
  (Test-Path -LiteralPath $Copy) -and (Get-FileHash -LiteralPath $File).Hash -eq (Get-FileHash -LiteralPath $Copy).Hash
}

# The files in the sorted folder with this name and any ending.
function Get-Named($Name) {
  $Folder, $Start = $Name -split "/"
  if (Test-Path -LiteralPath "sorted/$Folder") { Get-ChildItem -LiteralPath "sorted/$Folder" -Filter "$Start.*" }
}

# The label, and the files of one photograph, such as IMG.NEF and IMG.JPG.
function Put($Label) {
  $Name = $args[0] -replace "\\.[^./]*$"
  $Old = ""
  foreach ($File in $args) {
    $Copy = $Copies[$File]
    if (-not $Copy) { continue }
    if (-not (Test-Same $File "sorted/$Copy")) { return }
    $Old = $Copy -replace "\\.[^./]*$"
  }
  $Wanted = $New = "$Label/" + ($Name -split "/")[-1]
  $Ending = $args[0].Substring($Name.Length)
  for ($Number = 2; $New -ne $Old -and (Get-Named $New); $Number++) {
    if (-not $Old -and (Test-Same $args[0] "sorted/$New$Ending")) { break }
    $New = "$Wanted-$Number"
  }
  New-Item -Force -ItemType Directory -Path "sorted/$Label" | Out-Null
  if ($Old -and $New -ne $Old) {
    $Folder, $Start = $Old -split "/"
    Get-Named $Old | ForEach-Object { Move-Item -LiteralPath $_.FullName -Destination ("sorted/$New" + $_.Name.Substring($Start.Length)) }
    if (-not (Get-ChildItem -LiteralPath "sorted/$Folder")) { Remove-Item -LiteralPath "sorted/$Folder" }
  }
  $Sidecars = @("$Name.xmp", "$Name.AAE") + @($args | ForEach-Object { "$_.xmp" })
  foreach ($File in @($args) + @($Sidecars | Where-Object { Test-Path -LiteralPath $_ })) {
    $Copy = $New + $File.Substring($Name.Length)
    if (-not (Test-Path -LiteralPath "sorted/$Copy")) {
      Copy-Item -LiteralPath $File -Destination sorted/.part
      Move-Item -LiteralPath sorted/.part -Destination "sorted/$Copy"
    }
    Add-Content -LiteralPath $Record -Encoding UTF8 -Value "\`"$Copy\`",\`"$File\`""
  }
}
`;
// The scripts are saved among the photographs. Those of a folder have its name in their paths, which then begin above it.
const HINT = "Move it to the folder of the photographs, and run it there:";
$("script").onclick = () => {
  const all = places();
  if (!all.length) return;
  const script = (start, begin, quote) => `${start}
${begin} ${quote(all[0][1])}
${all.map(words => `put ${words.map(quote).join(" ")}`).join("\n")}
echo "The photographs are in $PWD/sorted"
`;
  // Paths that begin with a slash are those of a node.
  if (navigator.userAgent.includes("Windows") && !all.some(([, file]) => file.startsWith("/"))) {
    // PowerShell takes these four for quotation marks too. It needs the mark at the start to read letters with accents.
    const quote = text => `'${text.replaceAll(/['\u2018-\u201b]/g, "$&$&")}'`;
    download("sort.ps1", `\uFEFF${script(POWERSHELL, "Open-Sorted", quote)}`, `${HINT} powershell -ExecutionPolicy Bypass -File sort.ps1`);
  } else {
    const quote = text => `'${text.replaceAll("'", "'\\''")}'`;
    download("sort.sh", script(SHELL, "begin", quote), `${HINT} sh sort.sh`);
  }
};

// ---- The start

window.onbeforeunload = event => { if (saving || copies.left()) event.preventDefault(); };
$("cluster").href = `/?token=${token}`;
const started = Promise.all([read("photographs"), read("copies")]).then(([known, stored]) => {
  for (const photograph of known.values()) {
    const { key, image, source } = photograph;
    photographs.set(key, photograph);
    photograph.copy = stored.get(key);
    if (image) continue;
    if (photograph.copy) labels.push(photograph);
    else if (source) copies.push(photograph);
    else photograph.error ??= "The page was closed too early: add this photograph again.";
  }
  show();
  attempt(learn());
});
attempt(insist(() => true, "photos").then(({ folders }) => Object.assign($("far"), { folders, hidden: !folders.length })));
