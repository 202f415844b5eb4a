
// The page that sorts photographs. Its texts are for people who have never seen a terminal.

// Photographs of each label, until somebody wants to see the others too.
const SHOWN = 20;
// Longer side of the copies, in pixels. The network needs less.
const SIDE = 480;
// Pixels between photographs, and rows outside of the window that are ready.
const GAP = 8, ROWS_AROUND = 2;
// Names that are buttons, and names that the page proposes.
const KNOWN_SHOWN = 16, PROPOSED = 8;
// Milliseconds between two tries if the node does not answer, and before what has changed is drawn.
const RETRY_TIME = 2000, DRAW_TIME = 300;
// A request has as many copies as the cluster computes in about so many milliseconds, and at most so many.
const REQUEST_TIME = 3000, REQUEST_MAX = 200;
// Milliseconds of a long touch, and pixels of a swipe.
const TOUCH_TIME = 500, SWIPE = 50;
const NOT_SURE = "not sure", TOO_EARLY = "The page was closed too early. Add this photograph again.";
const $ = id => document.getElementById(id);
const number = value => value.toLocaleString("en");
const several = (count, thing) => `${number(count)} ${thing}${count === 1 ? "" : "s"}`;
// key → { id, key, file, isLocal, source, copy, image, guess, label, share, name, error }. `source` is a file of this browser until a
// reload, or the path of one that a node can read. `id` is its name in the browser's store, and `image` that of its copy in the cluster. `guess` is an
// everyday word for it, `name` what a person has called it, and `label` follows from the words and the names.
const photographs = new Map();
// What a person has said is on the photographs.
let words = [];
// Somebody may have removed a photograph while it was on its way.
const isThere = photograph => photographs.get(photograph.key) === photograph;
const isWaiting = photograph => !photograph.image && !photograph.error;
const allNames = () => [...new Set([...words, ...[...photographs.values()].flatMap(it => it.name ?? [])])];
const canSort = () => words.length > 0 || allNames().length > 1;

// Names come from other people, so they become text and never HTML.
function element(tag, attributes, ...children) {
  const made = Object.assign(document.createElement(tag), attributes);
  made.append(...children);
  return made;
}

// ---- What the browser keeps

const record = ({ key, file, isLocal, source, image, guess, name, error }) => ({ key, file, isLocal, image, guess, name, error, source: isLocal ? undefined : source });
const keep = all => kept.put("records", all.map(it => [it.id, isThere(it) ? record(it) : null]));
const keepCopies = all => kept.put("copies", all.map(it => [it.id, isThere(it) && it.copy || null]));
// The bytes of a copy are in memory only while it is on its way, or cannot be kept.
const copyOf = async photograph => photograph.copy ?? kept.copy(photograph.id);
// A URL of a blob would be shorter, but the page stands still while the browser makes one.
const urlOf = bytes => `data:image/jpeg;base64,${bytes.toBase64?.() ?? btoa(Array.from(bytes, byte => String.fromCharCode(byte)).join(""))}`;

// Takes over what was kept, or what another tab has changed.
function restore(records) {
  const known = new Map([...photographs.values()].map(it => [it.id, it]));
  for (const [id, found] of records) {
    const old = known.get(id);
    if (id === "words") $("words").value = (words = found ?? words).join(", ");
    else if (found) photographs.set(found.key, Object.assign(old ?? { id }, { name: undefined, error: undefined }, found));
    else if (old) [photographs.delete(old.key), selected.delete(old)];
  }
}
kept.others.onmessage = async ({ data }) => {
  await started;
  restore(await kept.records(data));
  sortAgain();
};

// ---- The node

let trouble = "", news = "";

// Asks until the node answers, or until nobody wants the answer any more.
async function insist(isWanted, path, body) {
  while (isWanted()) {
    try {
      const answer = await ask(path, body);
      trouble = "";
      return answer;
    } catch (error) {
      if (![undefined, 401, 503].includes(error.status)) throw error;
      trouble = error.status === 503 ? "The sorting computer cannot work at the moment. This page tries again."
        : `${error.status ? "This address has ended, or is not complete." : "The sorting computer does not answer."} Ask for a new address: the command “dlc page” prints it. What you have done is kept.`;
      say();
      await new Promise(resolve => setTimeout(resolve, RETRY_TIME));
    }
  }
  trouble = "";
}
const attempt = promise => promise.catch(error => { news = error.message; say(); });
const plain = why => why.includes("libheif1") ? "The sorting computer cannot read iPhone photographs yet. Ask the person who looks after it."
  : why.includes("libheif") ? "This file is damaged." : why;

// Passes the photographs that are pushed to it to `handle`: at most `size()` in each call, and a few calls at once.
function queue(atOnce, size, handle) {
  const waiting = [];
  let working = 0;
  const next = () => {
    while (working < atOnce && waiting.length) {
      const some = waiting.splice(0, size()).filter(isThere);
      if (!some.length) continue;
      working += 1;
      handle(some).catch(error => some.forEach(it => { it.error = plain(error.message); })).finally(() => {
        working -= 1;
        keep(some.filter(it => !isWaiting(it)));
        next();
        draw();
      });
    }
  };
  return { push: photograph => { waiting.push(photograph); queueMicrotask(next); } };
}

// The photographs since the page last had nothing to do: when they began, how many there are, and how many the node has got.
const run = { id: Math.floor(Math.random() * 1e9), began: 0, total: 0, sent: 0 };
function look(some) {
  if (!run.total) Object.assign(run, { began: Date.now(), sent: 0 });
  run.total += some.length;
  some.forEach(copies.push);
}

// Makes the small copies.
const copies = queue(3, () => 1, async ([photograph]) => {
  const { source } = photograph;
  if (!(photograph.copy = await copyOf(photograph))) {
    if (!source) throw new Error(TOO_EARLY);
    const copy = source instanceof Blob && await shrink(source) || await copyByNode(photograph, "");
    photograph.copy = copy && new Uint8Array(await copy.arrayBuffer());
    keepCopies([photograph]);
  }
  examples.push(photograph);
});
async function copyByNode(photograph, option) {
  const { isLocal, source } = photograph, isWanted = () => isThere(photograph);
  if (!isLocal) return insist(isWanted, `photos?${option}&path=${encodeURIComponent(source)}`);
  // A request with a file that is gone fails like one to a node that is gone.
  const bytes = await source.arrayBuffer().catch(() => { throw new Error("This file cannot be opened. Is its disk still there?"); });
  return insist(isWanted, `copy?${option}`, bytes);
}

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

// Has the cluster look at the copies. One request is computed while the next one travels.
let together = 8;
const examples = queue(2, () => together, async some => {
  const began = Date.now(), path = `examples?sizes=${some.map(it => it.copy.length)}&page=${run.id},${run.sent},${run.total}`;
  run.sent += some.length;
  const answer = await insist(() => some.some(isThere), path, new Blob(some.map(it => it.copy)));
  answer?.images.forEach(({ image, label, error }, place) => Object.assign(some[place], { image, guess: label, error }));
  kept.turn.then(() => some.forEach(it => { if (!kept.isFull && isThere(it)) it.copy = undefined; }));
  together = Math.min(REQUEST_MAX, 2 * together, Math.max(4, Math.ceil(some.length * REQUEST_TIME / (Date.now() - began + 1))));
  sortAgain();
});

// The node has lost what it knew of some photographs.
function lookAgain(missing) {
  const gone = new Set(missing), some = [...photographs.values()].filter(it => gone.has(it.image));
  some.forEach(it => { it.image = undefined; });
  look(some);
}

// Counts the changes after which the photographs must be sorted again, and those after which they are.
let changes = 0, sorted = 0;
async function sortAgain() {
  const isSorting = sorted < changes++;
  if (isSorting) return;
  say();
  while (sorted < changes) {
    const change = changes;
    await learn().catch(error => {
      for (const photograph of photographs.values()) photograph.label = undefined;
      if (error.missing) lookAgain(error.missing); else news = error.message;
    });
    sorted = change;
    if (selected.size) say(); else show();
  }
}

// Sorts the photographs without a name by the words and by those with a name. `more` is added to the request.
async function learn(more) {
  const named = Object.create(null), others = [];
  for (const photograph of photographs.values()) {
    if (!photograph.image) continue;
    if (photograph.name) (named[photograph.name] ??= []).push(photograph.image);
    else others.push(photograph);
  }
  const isPossible = words.length || Object.keys(named).length > 1;
  if (!isPossible || !others.length && !more) return others.forEach(it => { it.label = it.share = undefined; });
  const answer = await insist(() => true, "train", JSON.stringify({ words, labels: named, images: others.map(it => it.image), ...more }));
  answer.proposals.forEach(({ label, confidence }, place) => Object.assign(others[place], { label, share: confidence }));
}

// ---- Words

// A name as the page already writes it, if it does.
function spelled(text, known = allNames()) {
  const name = text.replace(/[\s\p{Cc}]+/gu, " ").trim().slice(0, 60).toWellFormed();
  return [NOT_SURE, ...known].find(it => it.toLowerCase() === name.toLowerCase()) ?? name;
}
async function useWords(text) {
  await started;
  const known = allNames().filter(it => !words.includes(it) || [...photographs.values()].some(({ name }) => name === it)), found = [];
  for (const word of text.split(/[,;，、]/)) found.push(spelled(word, [...known, ...found]));
  const wanted = [...new Set(found)].filter(it => it && it !== NOT_SURE);
  if (wanted.join() === words.join()) return;
  const [gone, come] = [words.filter(it => !wanted.includes(it)), wanted.filter(it => !words.includes(it))];
  const named = [...photographs.values()].filter(it => it.name && it.name === gone[0]);
  $("words").value = (words = wanted).join(", ");
  if (named.length && gone.length === 1 && come.length === 1 && confirm(`You have named ${several(named.length, "photograph")} “${gone}”. Change that to “${come}” too?`)) call(come[0], named);
  kept.put("records", [["words", words]]);
  news = "";
  sortAgain();
}
$("wording").onsubmit = $("words").onchange = event => {
  event.preventDefault();
  useWords($("words").value);
};

// Proposes the everyday words of most photographs. A name stands for the word that most of its photographs have.
function propose(all) {
  const counts = new Map(), known = allNames().map(it => it.toLowerCase());
  for (const [label, some] of Map.groupBy(all.filter(it => it.guess && it.guess !== NOT_SURE), it => it.name ?? it.label ?? NOT_SURE)) {
    const guesses = [...Map.groupBy(some, it => it.guess)].sort((a, b) => b[1].length - a[1].length);
    if (label !== NOT_SURE) known.push(guesses[0][0]);
    for (const [guess, { length }] of guesses) counts.set(guess, (counts.get(guess) ?? 0) + length);
  }
  const many = [...counts].filter(([word, count]) => count > all.length / 50 && !known.some(it => it.startsWith(word)));
  const best = many.sort((a, b) => b[1] - a[1]).slice(0, PROPOSED).map(it => it[0]).sort();
  $("proposed").hidden = !best.length;
  buttons($("proposed"), best, word => { useWords(`${$("words").value}, ${word}`); $("wording").querySelector("button").focus(); }, "+ ");
}

// Gives `parent` a button for each text, unless it has these already.
function buttons(parent, texts, use, start = "") {
  if (parent.texts === texts.join("\n")) return;
  parent.texts = texts.join("\n");
  parent.replaceChildren(...texts.map(text => element("button", { type: "button", onclick: () => use(text) }, start + text)));
}

// ---- Search

// `null`, or the text with the photographs that fit it, the best first.
let found = null;
async function search() {
  const text = $("search").value.trim(), all = [...photographs.values()], seen = all.filter(it => it.image);
  const isWanted = () => text && text === $("search").value.trim();
  const answer = await insist(isWanted, "find", JSON.stringify({ text, images: seen.map(it => it.image) })).catch(error => {
    if (!error.missing) throw error;
    lookAgain(error.missing);
    throw new Error("The photographs are looked at again. Search when that is done.");
  });
  if (text && !isWanted()) return;
  const byImage = Map.groupBy(seen, it => it.image), small = text.toLowerCase();
  const called = all.filter(it => it.name?.toLowerCase() === small || it.file.slice(it.file.lastIndexOf("/") + 1).toLowerCase().includes(small));
  // The name of a file, such as IMG_12, says nothing about what it shows.
  const fitting = called.length && /[\d_]/.test(text) ? [] : answer?.found.flatMap(it => byImage.get(it.image));
  found = text ? { text, photographs: [...new Set([...called, ...fitting])] } : null;
  news = "";
  show();
}
$("searching").onsubmit = event => { event.preventDefault(); attempt(search()); };
$("search").oninput = () => { if (!$("search").value) attempt(search()); };

// ---- Photographs come in

// The same file may come alone, and in its folder. Keys end with the name of the file, its size and its time.
const brief = key => key.slice(key.lastIndexOf("/") + 1);
const isSame = (a, b) => a === b || a.endsWith(`/${b}`) || b.endsWith(`/${a}`);
// What other programs have noted beside photographs, by its path in small letters. It goes into the saved folders with them.
const notes = new Map(), isNote = path => /\.(xmp|aae)$/i.test(path);
async function add(all) {
  await started;
  // Sorted folders have copies. Who adds one alone wants to see them.
  const sorted = all.flatMap(it => /^(.+\/.+\/)\.dlc-sorted\.csv$/.exec(it.path)?.[1] ?? []);
  const isHidden = path => /^[^/].*\/(\.|@eaDir\/|__MACOSX\/)/.test(path) || path.endsWith(".dlc-sorted.csv");
  const files = all.filter(({ path }) => !isHidden(path) && !sorted.some(folder => path.startsWith(folder)));
  const known = Map.groupBy(photographs.values(), it => brief(it.key)), added = [], again = [];
  for (const { source, path, size, modified } of files) {
    if (isNote(path)) { notes.set(path.toLowerCase(), source); continue; }
    const key = `${path}|${size}|${modified}`, alike = known.get(brief(key));
    // After a reload, somebody may choose the same files from another folder above them.
    const old = photographs.get(key) ?? alike?.find(it => isSame(key, it.key) || !it.source);
    const photograph = Object.assign(old ?? { id: hex(random(12)), key, file: path }, { source, path, isLocal: source instanceof Blob });
    photographs.set(photograph.key, photograph);
    if (!old || old.error) added.push(Object.assign(photograph, { error: undefined }));
    else again.push(old);
  }
  keep(added);
  look(added);
  news = added.length || $("again").open ? "" : again.length ? "These photographs are here already." : "There are no photographs among these files.";
  show();
  if ($("again").open) saveFolders();
}
// Or the record of a sorted folder.
const isUseful = ({ type, name }) => type.startsWith("image/") || /\.(hei[cf]|hif|avif|dlc-sorted\.csv)$/i.test(name) || isRaw(name) || isNote(name);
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

for (const button of document.querySelectorAll("[data-opens]")) button.onclick = () => $(button.dataset.opens).click();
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
const near = new IntersectionObserver(async changes => {
  for (const { target } of changes.filter(it => it.isIntersecting)) {
    near.unobserve(target);
    copyOf(target.photograph).then(copy => { if (copy) target.src = urlOf(copy); });
  }
}, { rootMargin: "600px" });

const certainty = share => share >= 0.9 ? "sure" : share >= 0.5 ? "likely" : "perhaps";
function tile(photograph) {
  photograph.tile ??= element("button", { type: "button", className: "tile", role: "option", photograph });
  const made = photograph.tile, { name, label, share, copy, image, error, file } = photograph, picture = copy || image ? "copy" : error ?? "";
  if (made.picture !== picture) {
    made.picture = picture;
    made.replaceChildren(copy || image ? element("img", { alt: "", decoding: "async", photograph }) : element("i", {}, picture), element("div"));
    if (copy || image) near.observe(made.firstChild);
  }
  const start = name ? (found ? name : "named") : !label || label === NOT_SURE ? "" : `${found ? label : certainty(share)}: `, text = file.split("/").pop();
  if (made.lastChild.textContent !== start + text) {
    made.lastChild.replaceChildren(element(name ? "b" : "span", { className: !name && share < 0.5 ? "warn" : "" }, start), text);
  }
  made.title = error ? `${file}: ${error}` : file;
  made.ariaSelected = selected.has(photograph);
  return made;
}

// The kinds of sections, in their order.
const KINDS = ["found", "own", "guess", "unsure", "waiting", "broken"];
// The kind and the title of the section of a photograph, with a colon between them.
function sectionOf({ name, label, guess, image, error }, isSorted) {
  const word = isSorted ? label : guess;
  if (name) return name === NOT_SURE ? "unsure:Not sure" : `own:${name}`;
  if (error) return error === TOO_EARLY ? "waiting:Add these again" : "broken:Cannot be read";
  if (!image || !word) return "waiting:Not sorted yet";
  return word === NOT_SURE ? "unsure:Not sure" : isSorted ? `own:${word}` : `guess:${word}?`;
}

const sections = new Map();
function section(key) {
  let made = sections.get(key);
  if (made) return made;
  const [, className, label] = /(\w+):(.*)/s.exec(key);
  const count = element("span", { className: "dim" }), all = element("button", { type: "button", ariaLabel: `Select all: ${label}` }, "Select all");
  const tiles = element("div", { className: "tiles", role: "listbox", ariaMultiSelectable: true, ariaLabel: label });
  const more = element("button", { type: "button", className: "more" });
  const title = element("div", { className: "title" }, element("h2", { title: label }, `${label} `, count), all);
  made = element("section", { className, tiles, more, count, all, most: className === "found" ? Infinity : SHOWN }, title, tiles, more);
  more.onclick = () => {
    made.most = Infinity;
    made.style.width = "100%";
    show();
    tiles.firstChild?.focus({ preventScroll: true });
  };
  all.onclick = () => pick(made.photographs, made.photographs.some(it => !selected.has(it)));
  sections.set(key, made);
  return made;
}

// Keeps the focus where it was, also if that has moved.
function focus(focused) {
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}
function fill(parent, children) {
  if (children.length === parent.children.length && children.every((child, place) => child === parent.children[place])) return;
  const focused = document.activeElement, wanted = new Set(children);
  for (const child of [...parent.children]) {
    if (wanted.has(child)) continue;
    child.remove();
    // Its image takes memory.
    if (child.photograph && child !== focused) child.photograph.tile = undefined;
  }
  children.forEach((child, place) => { if (parent.children[place] !== child) parent.insertBefore(child, parent.children[place] ?? null); });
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
  const { offsetWidth, offsetHeight } = document.querySelector(".tile") ?? cell, style = getComputedStyle(main);
  cell = { offsetWidth, offsetHeight };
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
  const isSorted = canSort(), focused = document.activeElement, everything = [...photographs.values()];
  // The least certain photographs come first, and those with a name come last.
  const rank = it => it.name ? 2 : it.share ?? 0;
  const groups = found ? Map.groupBy(found.photographs.filter(isThere), () => `found:${found.text}`)
    : Map.groupBy(everything.toSorted((a, b) => rank(a) - rank(b)), it => sectionOf(it, isSorted));
  for (const key of sections.keys()) if (!groups.has(key)) sections.delete(key);
  // What people have named stays in its place. Of the guesses, the one with most photographs comes first.
  const kind = key => KINDS.indexOf(key.split(":")[0]);
  const order = ([a, some], [b, others]) => kind(a) - kind(b) || a.startsWith("guess") && others.length - some.length || a.localeCompare(b);
  fill(main, [...groups].sort(order).map(([key, all]) => {
    const made = section(key);
    made.photographs = all;
    made.count.textContent = number(all.length);
    made.all.hidden = all.length < 3;
    made.more.hidden = all.length <= made.most;
    made.more.textContent = `Show ${number(all.length - made.most)} more`;
    return made;
  }));
  for (const made of main.children) place(made);
  focus(focused);
  propose(everything);
  say();
}

// What changes by itself does not move the photographs while somebody selects some of them.
let drawing = 0;
function draw() {
  drawing ||= setTimeout(() => { drawing = 0; if (selected.size) say(); else show(); }, DRAW_TIME);
}

function say() {
  const all = [...photographs.values()], names = allNames(), left = all.filter(isWaiting).length, isSorted = canSort();
  if (!left) run.total = 0;
  document.body.classList.toggle("empty", !all.length);
  $("empty").hidden = all.length > 0;
  $("results").hidden = $("searching").hidden = !all.length;
  $("folders").hidden = !all.some(it => it.isLocal);
  $("script").hidden = all.every(it => it.isLocal);
  // Nothing is saved that the next answer would change.
  const isDone = !left && sorted === changes && !all.some(it => isSorted && !it.name && !it.label && !it.error);
  for (const id of ["folders", "script", "table", "publish"]) $(id).disabled = !isDone || isPacking;
  $("publish").hidden = !isSorted;
  $("undo").hidden = !past.length;
  $("naming").hidden = !selected.size;
  $("count").textContent = `${number(selected.size)} selected:`;
  buttons($("known"), names.slice(0, KNOWN_SHOWN).sort(), call);
  const total = Math.max(run.total, left);
  Object.assign($("progress"), { hidden: isDone && !isPacking, ...isPacking ? {} : { max: total || 1, value: total - left } });
  const full = kept.isFull ? "This browser has no room for more: what you do now is lost after a reload. " : "";
  const text = full + (trouble || news || (left ? progress(total - left, total) : !all.length ? "" : !isDone ? "Sorting …" : hint(all, names)));
  // Only a change is read aloud.
  if ($("state").textContent !== text) $("state").textContent = text;
  if ($("large").open) describe();
  if (wantsFolders && isDone) pack();
}

function progress(done, total) {
  const seconds = (Date.now() - run.began) / 1000 / done * (total - done), minutes = Math.round(seconds / 60);
  const time = !run.total || done < 10 ? "" : seconds < 55 ? `, ${10 * Math.ceil(seconds / 10)} seconds left` : `, ${several(minutes, "minute")} left`;
  return `${number(done)} of ${number(total)}${time}`;
}

function hint(all, names) {
  if (found) return `${found.photographs.length ? `Found ${several(found.photographs.length, "photograph")}, the best first.` : "No photograph fits. Try other words."} Empty the field to see all again.`;
  const enlarge = matchMedia("(pointer: coarse)").matches ? "Touch one for a while" : "Double-click one";
  const early = all.filter(it => it.error === TOO_EARLY).length;
  if (early) return `The page was closed before it had read ${several(early, "photograph")}. Add your photographs again, and it goes on.`;
  const unsure = all.filter(it => !it.name && it.label === NOT_SURE).length;
  return `${several(all.length, "photograph")}${unsure ? `, ${number(unsure)} of them under “Not sure” at the end` : ""}. ` + (canSort() ? `The least certain ones come first. Select those that are wrong, and give them the right name. ${enlarge} to see it large.`
    : names.length ? "Now name a few of another kind, and the others are sorted." : "The headings with a ? are guesses. Write your own names, or select a few of a kind and name them.");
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
  if (!photograph || $("large").open) return;
  const shown = event.shiftKey ? [...main.children].flatMap(it => it.photographs.slice(0, it.most)) : [photograph];
  const ends = [photograph, shown.includes(last) ? last : photograph].map(it => shown.indexOf(it)).sort((a, b) => a - b);
  pick(shown.slice(ends[0], ends[1] + 1), event.shiftKey || !selected.has(photograph));
  last = photograph;
};

// Changes some photographs, and sorts the others anew.
function apply(some, use) {
  past.push(some.map(it => [it, it.name]));
  some.forEach(use);
  finish(some);
}
function finish(changed) {
  keep(changed);
  if (!$("large").open) selected.clear();
  news = "";
  sortAgain();
  show();
  // The button that had the focus may be gone.
  if (!document.activeElement.checkVisibility()) document.querySelector(".tile")?.focus({ preventScroll: true });
}
function call(text, some = [...selected]) {
  const name = spelled(text);
  $("name").value = $("other").value = "";
  if (name) apply(some, photograph => { photograph.name = name; });
}
$("naming").onsubmit = event => {
  event.preventDefault();
  if ($("name").value.trim()) call($("name").value); else $("name").focus();
};
async function remove(some) {
  // `Undo` needs the copies.
  await Promise.all(some.map(async it => { it.copy = await copyOf(it); }));
  apply(some, ({ key }) => photographs.delete(key));
  keepCopies(some);
}
$("remove").onclick = () => remove([...selected]);
$("clear").onclick = () => remove([...photographs.values()]);
$("none").onclick = () => pick([...selected], false);
$("undo").onclick = () => {
  const changed = past.pop(), lost = changed.map(it => it[0]).filter(it => !isThere(it));
  for (const [photograph, name] of changed) photographs.set(photograph.key, Object.assign(photograph, { name }));
  keepCopies(lost);
  look(lost.filter(isWaiting));
  finish(changed.map(it => it[0]));
};

document.onkeydown = event => {
  const focused = document.activeElement, { key } = event, isShortcut = event.ctrlKey || event.metaKey;
  if ($("large").open && focused.id !== "other") turn({ ArrowLeft: -1, ArrowRight: 1 }[key]);
  if (document.querySelector("dialog[open]")) return;
  if (key === "Escape") return pick([...selected], false);
  if (isShortcut && key === "z" && past.length && !focused.matches("input")) return $("undo").click();
  if (!focused.matches(".tile") || isShortcut || event.altKey) return;
  if (key === "Enter") return event.preventDefault(), enlarge(focused.photograph);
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

// ---- One photograph, large

// The photographs as they stood on the page when it opened, and the place of the one that is shown.
const large = { all: [], at: 0 };
function enlarge(photograph) {
  if (!photograph || $("large").open) return;
  large.all = [...main.children].flatMap(it => it.photographs);
  large.at = large.all.indexOf(photograph);
  $("large").showModal();
  // The browser's Back closes it.
  history.pushState("large", "");
  turn(0);
}

// Shows the small copy at once, and then the file itself, or a large copy if this browser cannot decode it.
async function turn(step) {
  const photograph = large.all[large.at + step], picture = $("picture");
  if (!photograph) return;
  large.at += step;
  describe();
  const isShown = () => large.all[large.at] === photograph, { source } = photograph;
  const load = async blob => {
    if (!(blob instanceof Blob) || !isShown()) return false;
    const url = URL.createObjectURL(blob), isGood = await element("img", { src: url }).decode().then(() => isShown(), () => false);
    URL.revokeObjectURL(isGood ? picture.src : url);
    if (isGood) picture.src = url;
    return isGood;
  };
  picture.removeAttribute("src");
  const copy = await copyOf(photograph);
  if (copy && isShown()) picture.src = urlOf(copy);
  if (source && !await load(source) && isShown() && !photograph.error) await load(await copyByNode(photograph, "large=1").catch(() => null));
}

function describe() {
  const { file, name, label, share, guess, error } = large.all[large.at];
  const sorted = name ? `You named it “${name}”.` : !label ? "" : label === NOT_SURE ? "No name fits well." : `Sorted as “${label}” (${certainty(share)}).`;
  const text = `${file}, ${number(large.at + 1)} of ${number(large.all.length)}. ${error ?? sorted} ${guess && guess !== NOT_SURE ? `Everyday guess: ${guess}.` : ""}`;
  if ($("about").textContent !== text) $("about").textContent = text;
  $("picture").alt = name ?? label ?? guess ?? "";
  buttons($("choices"), allNames().slice(0, KNOWN_SHOWN).sort(), name => call(name, [large.all[large.at]]));
  for (const button of $("choices").children) button.ariaPressed = button.textContent === name;
}
$("previous").onclick = () => turn(-1);
$("next").onclick = () => turn(1);
$("close").onclick = () => $("large").close();
window.onpopstate = () => { if (large.isLeft) large.isLeft = false; else $("large").close(); };
$("large").onclose = () => {
  if ((large.isLeft = history.state === "large")) history.back();
  focus(large.all[large.at].tile ?? main);
};
$("renaming").onsubmit = event => { event.preventDefault(); call($("other").value, [large.all[large.at]]); };
$("enlarge").onclick = () => enlarge([...selected].findLast(it => it.tile?.isConnected));
main.ondblclick = event => enlarge(event.target.closest(".tile")?.photograph);
let touch = null;
document.onpointerdown = event => {
  const { target, clientX, pointerType } = event;
  touch = { target, clientX, timer: pointerType !== "mouse" && setTimeout(() => enlarge(target.closest(".tile")?.photograph), TOUCH_TIME) };
};
document.onpointerup = document.onpointercancel = event => {
  const moved = event.clientX - touch?.clientX;
  clearTimeout(touch?.timer);
  if (event.type === "pointerup" && touch?.target === $("picture") && Math.abs(moved) > SWIPE) turn(-Math.sign(moved));
};
// The browser has a menu of its own for a long touch.
document.oncontextmenu = event => { if (touch?.timer && touch.target.closest(".tile")) event.preventDefault(); };

// ---- Results

// Resolves with what a person has answered, or with nothing. An answer fits `pattern`, which `rule` explains.
function inquire(question, value, pattern = ".*", rule = "") {
  const dialog = $("inquiry");
  $("question").textContent = question;
  Object.assign($("answer"), { value, pattern, title: rule });
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise(resolve => { dialog.onclose = () => resolve(dialog.returnValue && $("answer").value.trim()); });
}
document.querySelector("details div").onclick = () => { document.querySelector("details").open = false; };
$("publish").onclick = async () => {
  const question = "Give this sorting a name. Then the command “dlc classify --model NAME FOLDER” sorts like this page.";
  const name = await inquire(question, "", "[A-Za-z0-9_][A-Za-z0-9._\\-]{0,62}", "Letters without accents, digits, and . _ -");
  const save = replace => learn({ name, replace }).then(() => { news = `It is kept: dlc classify --model ${name} FOLDER`; say(); }, error => {
    if (!error.taken) throw error.status === 400 ? new Error(`The name ${name} cannot be used. Choose another one.`) : error;
    if (confirm(`The name ${name} is taken. Replace what has it?`)) return save(true);
  });
  if (name) attempt(save(false));
};
function download(name, content, hint = "") {
  element("a", { href: URL.createObjectURL(new Blob([content])), download: name }).click();
  news = `${name} is in your downloads. ${hint}`;
  say();
}

// The browser keeps only small copies, so after a reload a person must show it the files again.
let isPacking = false, wantsFolders = false;
function saveFolders() {
  const own = [...photographs.values()].filter(it => it.isLocal), lacking = own.filter(it => !it.source);
  $("lacking").textContent = `After a reload, this page has only small copies. Show it your files again: it needs ${several(lacking.length, "photograph")}, such as ${lacking[0]?.file}.`;
  $("without").hidden = lacking.length === own.length;
  if (lacking.length) return $("again").open || $("again").showModal();
  $("again").close();
  pack();
}
$("folders").onclick = saveFolders;
$("without").onclick = pack;

async function pack() {
  // The folder that was chosen again may have had new photographs.
  if ((wantsFolders = $("folders").disabled)) return;
  const files = zipped([...photographs.values()].filter(it => it.source instanceof Blob));
  const report = done => {
    Object.assign($("progress"), { max: files.length, value: done });
    if (done % 50 === 0) $("state").textContent = news = `Packing the folders: ${number(done)} of ${number(files.length)}`;
  };
  isPacking = true;
  report(0);
  say();
  const hint = canSort() ? "Open it: it has a folder for each name." : "It has a folder for each guess. For fewer folders, write your own names, and save again.";
  await attempt(zip(files, report).then(file => download("sorted.zip", file, hint)));
  isPacking = false;
  say();
}

// Pairs of a path in the ZIP file and its content. The files of one photograph keep a common name.
function zipped(some) {
  const taken = new Set();
  return places(some).flatMap(([folder, all]) => {
    const start = stem(all[0].path), wanted = `${folder}/${portable(start.split("/").pop())}`;
    let name = wanted;
    for (let count = 2; taken.has(name.normalize().toLowerCase()); count++) name = `${wanted}-${count}`;
    taken.add(name.normalize().toLowerCase());
    const endings = all.map(it => [it.path.slice(stem(it.path).length), it.source]);
    // Two cameras may have used the same names.
    for (const [place, pair] of endings.entries()) if (endings.findIndex(it => it[0].toLowerCase() === pair[0].toLowerCase()) < place) pair[0] = `_${place + 1}${pair[0]}`;
    const beside = [".xmp", ".AAE", ...endings.map(([ending]) => `${ending}.xmp`)].map(ending => [ending, notes.get((start + ending).toLowerCase())]);
    return [...endings, ...beside].filter(it => it[1]).map(([ending, file]) => [name + ending.replace(/[^\w.]/g, "_"), file]);
  });
}

const labelled = it => it.name ?? it.label ?? it.guess ?? "cannot be read";
// A spreadsheet would compute a cell that begins like a formula. The mark at the start tells Excel that the letters are UTF-8.
const quoted = text => `${text}`.replace(/^[=+\-@\t\r]/, "'$&").replace(/^.*[",;\n\r].*$/s, all => `"${all.replaceAll('"', '""')}"`);
$("table").onclick = () => {
  const rows = [...photographs.values()].map(it => [it.file, labelled(it), it.name ? 1 : it.share?.toFixed(3) ?? ""].map(quoted).join(","));
  download("labels.csv", `\uFEFF${["file,label,confidence", ...rows].join("\r\n")}\r\n`);
};

const isRaw = file => /\.(3fr|arw|cr[23w]|dcr|dng|erf|fff|iiq|kdc|mef|mos|mrw|nef|nrw|orf|pef|raf|raw|rw[2l]|sr[2fw]|x3f)$/i.test(file);
const stem = file => file.replace(/\.[^./]*$/, "");
// A name that is good on Linux, Windows and macOS.
const portable = name => name.replace(/[/\\:*?"<>|\p{Cc}]/gu, "_").replace(/^[. ]+|[. ]+$/g, "").replace(/^((aux|con|nul|prn|com\d|lpt\d)(\..*)?)?$/i, "$&_");
// For each photograph, the folder of its label and its files. A raw file and its JPEG are one photograph.
function places(all) {
  const raw = new Set(all.map(it => it.file).filter(isRaw).map(stem)), groups = new Map();
  for (const photograph of all) {
    const key = raw.has(stem(photograph.file)) ? stem(photograph.file) : photograph.key ?? photograph.file;
    groups.set(key, [...groups.get(key) ?? [], photograph]);
  }
  // Windows and macOS take names that differ only in capital letters for one.
  const folders = new Map(), taken = new Set();
  for (const label of [...new Set(all.map(labelled))].sort()) {
    let name = portable(label);
    while (taken.has(name.toLowerCase())) name += "-2";
    taken.add(name.toLowerCase());
    folders.set(label, name);
  }
  const weight = it => it.name ? 2 : it.error ? -1 : it.share ?? 0;
  return [...groups.values()].map(some => [folders.get(labelled(some.reduce((a, b) => weight(b) > weight(a) ? b : a))), some]);
}
// What the script for photographs on a node's disk begins with. Each line after that sorts one photograph.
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
    if [ ! -e "sorted/$copy" ]; then
      part=$(mktemp sorted/.part.XXXXXXXXXX) || exit 1
      cp -p "$file" "$part" && mv "$part" "sorted/$copy" || { rm -f "$part"; exit 1; }
    fi
    printf '"%s","%s"\\n' "$copy" "$file" >> "$record"
  done
}
`;
$("script").onclick = () => {
  const quote = text => `'${text.replaceAll("'", "'\\''")}'`;
  const all = places([...photographs.values()].filter(it => !it.isLocal));
  const lines = all.map(([folder, some]) => [folder, ...some.map(it => it.file.replace(/^-/, "./-"))].map(quote));
  const script = `${SHELL}\nbegin ${lines[0][1]}\n${lines.map(words => `put ${words.join(" ")}`).join("\n")}\necho "The photographs are in $PWD/sorted"\n`;
  download("sort.sh", script, "Run it on the sorting computer, where you want the folders: sh sort.sh");
};

// ---- The start

window.onbeforeunload = event => { if (kept.saving || run.total || isPacking) event.preventDefault(); };
$("cluster").href = `/?token=${token}`;
const started = (async () => {
  await kept.open(async salt => (await insist(() => true, "key", salt)).key);
  const typed = $("words").value;
  restore(await kept.records());
  if (typed) $("words").value = typed;
  look([...photographs.values()].filter(isWaiting));
  sortAgain();
  show();
})();
attempt(insist(() => true, "photos").then(({ folders }) => Object.assign($("far"), { folders, hidden: !folders.length })));
