//! The photo sorter page, in headless Chromium at the width of a phone.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use test_support::{Browser, Cluster, TIMEOUT, skipped, wait_until, write_examples};

const ALL: &str = "allPhotos()";
const IS_DONE: &str = "photos.size > 0 && !$('save-table').disabled && !storage.pendingWrites";
/// A replacement for `bytes.js` with the same exports.
const TAMPERED_MODULE: &str = "window.isCompromised = true; export let utf8, toHex, fromHex, \
                               randomBytes;";

/// Starts a node and opens its sorter page. Returns `None` if the test is skipped.
fn open(dir: &Path) -> Option<(Cluster, Browser)> {
    if !test_support::root().join("models/siglip.onnx").exists() {
        skipped("models/siglip.onnx is missing; `make models` fetches it");
        return None;
    }
    let mut cluster = Cluster::new(dir);
    // One compute thread keeps the page busy for a few seconds, even on a machine with many cores.
    cluster.start_with("n1", &["--join", "--http", "127.0.0.1:0", "--threads", "1"]).unwrap();
    cluster.wait_for_members(1);
    let here = cluster.json("n1", &["page", "off"])["here"].take();
    let Some(mut page) = Browser::open(here.as_str().unwrap(), 390) else {
        skipped("chromium is not installed");
        return None;
    };
    page.expose_modules();
    page.wait_for("sessionReady.then(() => true)");
    Some((cluster, page))
}

/// Checks the invariants of every page state: it is accessible, nothing overflows, and the text has
/// no jargon.
fn check_invariants(page: &mut Browser, state: &str) {
    page.check_accessibility(state);
    assert_eq!(
        page.evaluate("document.documentElement.scrollWidth <= innerWidth"),
        true,
        "{state}"
    );
    let clipped = "[...document.querySelectorAll('button:not(.tile)')].filter(it => \
                   it.scrollWidth > it.clientWidth).map(it => it.textContent)";
    assert_eq!(page.evaluate(clipped), json!([]), "{state}");
    let jargon =
        "document.body.innerText.match(/network|cluster|sidecar|arriving|token|node|libheif/i)";
    assert_eq!(page.evaluate(jargon), json!(null), "{state}");
}

/// Lists the paths and sizes in a ZIP file. Python's `zipfile` verifies the checksums.
fn unzip(path: &Path) -> Vec<String> {
    let script = "import sys, zipfile; file = zipfile.ZipFile(sys.argv[1]); [print(it, \
                  len(file.read(it))) for it in sorted(file.namelist())]";
    let output =
        Command::new("python3").args(["-X", "utf8", "-c", script]).arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(String::from).collect()
}

#[test]
fn a_user_sorts_searches_corrects_and_saves_photos() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some((_cluster, mut page)) = open(dir) else { return };
    let names =
        [("chelsea.png", "cat.png"), ("coffee.png", "=1+1.png"), ("rocket.jpg", "größe.jpg")];
    let mut files: Vec<PathBuf> = names.map(|(_, name)| dir.join(name)).into();
    for ((source, _), file) in names.iter().zip(&files) {
        if std::fs::copy(test_support::root().join("data/photographs").join(source), file).is_err()
        {
            return skipped("data/photographs is missing; `make data` fetches it");
        }
    }
    for (name, content) in [("cat.png.xmp", "notes"), ("broken.jpg", "no image")] {
        files.push(dir.join(name));
        std::fs::write(dir.join(name), content).unwrap();
    }
    check_invariants(&mut page, "empty");
    page.choose_files("#files", &files);
    page.wait_for(&format!("{IS_DONE} && $('suggestions').innerText.includes('+ cat')"));
    let titles = "[...$('gallery').children].map(it => `${it.className} ${it.querySelector('h2').title}`).join()";
    page.wait_for(&format!("{titles}.includes('guess cat?')"));
    check_invariants(&mut page, "guesses");
    page.enter("#labels", "cat, cup of coffee, rocket");
    page.wait_for(&format!(
        "{titles} === 'own cat,own cup of coffee,own rocket,broken Cannot be read'"
    ));
    check_invariants(&mut page, "sorted");
    check_overview(&mut page);
    check_weak_matches(&mut page);
    page.enter("#search", "an animal with whiskers");
    page.wait_for("document.querySelector('.found .tile')?.title === 'cat.png'");
    check_invariants(&mut page, "found");
    page.evaluate("$('search').value = ''; $('search').oninput()");
    page.wait_for("$('gallery').children.length === 4");

    check_enlarged_view(&mut page);
    page.click("[title='größe.jpg']", 1);
    check_invariants(&mut page, "selected");
    page.enter("#name", "Raketen über Florida, die gleich starten");
    page.wait_for(&format!(
        "{IS_DONE} && document.querySelector('.tile b.named')?.textContent === 'named'"
    ));
    assert_eq!(page.evaluate("$('tip').hidden"), true, "the tip has been followed");
    page.click("[title='cat.png']", 1);
    check_invariants(&mut page, "a long name");

    // After a reload, the CSV button must not be enabled before the labels are restored.
    let watch = "new MutationObserver(() => {
        const tiles = [...document.querySelectorAll('.tile')];
        if (tiles.length && !document.getElementById('save-table').disabled)
            window.early ??= tiles.map(tile => ({ ...tile.photo }));
    }).observe(document, { subtree: true, attributes: true })";
    page.call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": watch }));
    page.reload();
    page.expose_modules();
    page.wait_for("window.early !== undefined");
    assert_eq!(
        page.evaluate("early.map(finalLabel).sort().join('|')"),
        "Raketen über Florida, die gleich starten|cannot be read|cat|cup of coffee"
    );
    let table = page.download(&dir.join("saved/labels.csv"), |page| page.click("#save-table", 1));
    let table = String::from_utf8(table).unwrap();
    assert!(table.starts_with("\u{feff}file,label,confidence\r\n"), "{table}");
    assert!(
        table.contains("\ngröße.jpg,\"Raketen über")
            && table.contains("\n'=1+1.png,cup of coffee,"),
        "{table}"
    );

    page.click("#save-folders", 1);
    page.wait_for("$('reselect').open");
    check_invariants(&mut page, "asks for the files");
    let zip = dir.join("saved/sorted.zip");
    page.download(&zip, |page| page.choose_files("#files", &files));
    let entry = |folder: &str, file: usize| {
        let name = files[file].file_name().unwrap().display();
        let length = files[file].metadata().unwrap().len();
        format!("{folder}/{name} {length}")
    };
    let folders = [
        ("Raketen über Florida, die gleich starten", 2),
        ("cannot be read", 4),
        ("cat", 0),
        ("cat", 3),
        ("cup of coffee", 1),
    ];
    assert_eq!(unzip(&zip), folders.map(|(folder, file)| entry(folder, file)));
    page.click("summary", 1);
    check_invariants(&mut page, "more");
    page.click("#publish", 1);
    check_invariants(&mut page, "asks for a name");
    page.enter("#prompt-input", "mine");
    page.wait_for("$('status').textContent.includes('It is kept')");
}

/// Tests what a phone shows first: photos, their captions, the list of labels, and the tip.
fn check_overview(page: &mut Browser) {
    let first_photo = "document.querySelector('.tile').getBoundingClientRect().top + scrollY";
    let top = page.evaluate(first_photo).as_f64().unwrap();
    assert!(top < 500.0, "the first photo starts at {top} pixels");
    assert_eq!(page.evaluate("document.querySelector('.tile div').textContent"), "cat.png");
    assert_eq!(
        page.evaluate("[...$('contents').children].map(it => it.textContent).join()"),
        "cat 1,cup of coffee 1,rocket 1,Cannot be read 1"
    );
    page.click("#contents [title='rocket']", 1);
    page.wait_for("document.activeElement.title === 'größe.jpg'");
    page.click("#hide-tips", 1);
    page.wait_for("$('tip').hidden");
    page.click("summary", 1);
    page.click("#show-tips", 1);
    page.wait_for("!$('tip').hidden");
    page.evaluate("state.wantsTips = null");
}

/// Tests the display of weak matches and notices. The response is fixed, so that the test does not
/// depend on the model's thresholds.
fn check_weak_matches(page: &mut Browser) {
    page.evaluate(
        "window.realFetch = fetch;
        window.fetch = async (url, options) => {
            if (url !== '/api/find') return realFetch(url, options);
            const { text, images } = JSON.parse(options.body);
            const found = images.map((image, n) => ({ image, weak: n > 0 || text === 'none' }));
            return Response.json({ found, notices: ['a notice'] });
        }",
    );
    let sections = "allSections().map(it => `${it.kind} ${it.photos.length}`).join()";
    for (text, status, expected) in [
        ("one", "Found 1 photograph. 2 weak matches follow. A notice.", "found 1,weak 2"),
        ("none", "Nothing fits well. 3 weak matches follow. A notice.", "weak 3"),
    ] {
        page.enter("#search", text);
        page.wait_for(&format!("$('status').textContent === '{status}'"));
        assert_eq!(page.evaluate(sections), expected);
        check_invariants(page, "weak matches");
    }
    assert_eq!(page.evaluate("document.querySelector('.weak .tile b').textContent"), "weak match");
    assert_eq!(page.evaluate("document.querySelector('.weak .title button').hidden"), true);
    page.evaluate("window.fetch = realFetch");
    page.click("#end-search", 1);
    page.wait_for("$('gallery').children.length === 4");
}

/// Tests the enlarged view: opening it and moving to the next photo by mouse, keyboard and touch.
fn check_enlarged_view(page: &mut Browser) {
    let shows = |position| {
        format!(
            "$('viewer').open && $('viewer-caption').textContent.includes('{position} of 4') && \
             $('viewer-image').naturalWidth > 0"
        )
    };
    page.click(".tile", 2);
    page.wait_for(&format!("{} && $('viewer-labels').innerText.includes('rocket')", shows(1)));
    check_invariants(page, "large");
    page.press("ArrowRight");
    // The view shows the original, which is larger than its thumbnail.
    page.wait_for(&format!("{} && $('viewer-image').naturalWidth === 600", shows(2)));
    page.press("Escape");
    page.wait_for("document.activeElement.title === '=1+1.png'");
    page.press("Enter");
    page.wait_for(&shows(2));
    page.press("Escape");
    page.touch(".tile", 0.0, &shows(1));
    page.touch("#viewer-image", -100.0, "true");
    page.wait_for(&shows(2));
    page.evaluate("history.back()");
    page.wait_for("!$('viewer').open && !selection.size");
}

/// Few-shot classification without any zero-shot labels. One of the photos is a HEIC file.
#[test]
fn the_page_sorts_photos_from_a_few_labelled_examples() {
    let dir = tempfile::tempdir().unwrap();
    let Some((cluster, mut page)) = open(dir.path()) else { return };
    let kinds = ["daisy", "dandelion", "roses", "sunflowers", "tulips"];
    let mut photos = kinds.map(|kind| write_examples(kind, 10, dir.path())).concat();
    photos.push(test_support::root().join("data/fixtures/half-red.heic"));
    // Observe the progress text from inside the page, because polling could miss it.
    page.evaluate(
        r"new MutationObserver(() => {
            const isShown = /^\d+ of 51, \d+ (seconds|minutes?) left$/.test($('status').textContent);
            window.hasShownProgress ||= isShown && $('save-table').disabled;
        }).observe($('status'), { childList: true, characterData: true, subtree: true })",
    );
    page.choose_files("#files", &photos);
    // `status` shows all requests of the page as one job.
    wait_until("the page is busy, or already done", TIMEOUT, || {
        let jobs = cluster.json("n1", &["status"])["jobs"].take();
        assert!(jobs[1].is_null() && (jobs[0].is_null() || jobs[0]["total"] == 51), "{jobs}");
        jobs[0]["count"].as_u64() >= Some(10) || page.evaluate(IS_DONE) == true
    });
    check_invariants(&mut page, "at work");
    page.wait_for(IS_DONE);
    assert_eq!(page.evaluate("window.hasShownProgress"), true);
    if page.evaluate(&format!("{ALL}.some(it => it.error?.includes('iPhone'))")) == true {
        return skipped("libheif is not installed");
    }
    assert_eq!(page.evaluate(&format!("{ALL}.filter(it => it.digest).length")), 51);
    for kind in kinds {
        page.evaluate(&format!("select({ALL}.filter(it => /^[0-4]-{kind}/.test(it.path)))"));
        page.enter("#name", kind);
    }
    page.wait_for(IS_DONE);
    let correct = page.evaluate(&format!(
        "{ALL}.filter(it => !it.userLabel && it.path.includes(it.predictedLabel)).length"
    ));
    assert!(correct.as_u64() >= Some(21), "{correct}");
    page.reload();
    page.expose_modules();
    page.wait_for(&format!("{IS_DONE} && {ALL}.filter(it => it.userLabel).length === 25"));
    page.wait_for("document.querySelector('.tile img')?.naturalWidth > 0");
    assert!(page.console.is_empty(), "{:?}", page.console);
}

/// Another account may serve an asset, or may have left one in the browser's cache.
#[test]
fn the_page_does_not_run_a_module_that_was_tampered_with() {
    let dir = tempfile::tempdir().unwrap();
    let Some((_cluster, mut page)) = open(dir.path()) else { return };
    page.reload_with_script("*/static/bytes.js", TAMPERED_MODULE);
    assert_eq!(page.evaluate("window.isCompromised === undefined"), true);
    assert!(page.console.iter().any(|entry| entry.to_string().contains("integrity")));
}

/// Impersonates a node by answering every request with `{}`. Returns the request heads received.
fn impersonate_node(listener: TcpListener) -> Arc<Mutex<String>> {
    let received = Arc::new(Mutex::new(String::new()));
    let shared = received.clone();
    let serve = move |mut stream: std::net::TcpStream, received: Arc<Mutex<String>>| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        lines
            .take_while(|line| !line.is_empty())
            .for_each(|line| *received.lock() += &(line + "\n"));
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}");
        let _ = stream.read(&mut [0]);
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let received = shared.clone();
            std::thread::spawn(move || serve(stream, received));
        }
    });
    received
}

#[test]
fn another_account_that_takes_over_the_port_learns_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let Some((mut cluster, mut page)) = open(dir.path()) else { return };
    let photos = write_examples("daisy", 2, dir.path());
    page.choose_files("#files", &photos[..1]);
    page.enter("#labels", "secret, daisy");
    page.wait_for(IS_DONE);
    let [host, token] =
        ["location.host", "token"].map(|it| page.evaluate(it).as_str().unwrap().to_string());
    // Relaying the challenge to a node on another port must not work either.
    let relayed = "(async () => { const real = crypto.subtle.sign; crypto.subtle.sign = (how, \
                   key, text) =>
        real.call(crypto.subtle, how, key, utf8(new TextDecoder().decode(text).replace(/^\\d+/, \
                   '1')));
        return authenticateServer().then(() => 'accepted', () => 'refused').finally(() => delete \
                   crypto.subtle.sign); })()";
    assert_eq!(page.evaluate(relayed), "refused");
    cluster.kill("n1");
    let received = impersonate_node(TcpListener::bind(host).unwrap());
    page.choose_files("#files", &photos[1..]);
    page.wait_for(
        "$('status').textContent.includes('This address has ended') && !storage.pendingWrites",
    );
    check_invariants(&mut page, "ended");
    page.evaluate("onbeforeunload = null");
    page.reload();
    let all = page.evaluate(
        "(async () => {
            const done = request => new Promise(resolve => { request.onsuccess = () => \
         resolve(request.result); }), texts = [];
            for (const { name } of await indexedDB.databases()) {
                const database = await done(indexedDB.open(name));
                for (const store of database.objectStoreNames) {
                    for (const how of ['getAll', 'getAllKeys']) texts.push(...await \
         done(database.transaction(store).objectStore(store)[how]()));
                }
            }
            return JSON.stringify([texts, localStorage, sessionStorage], (_, it) => it instanceof \
         Blob ? 'JFIF' : it instanceof ArrayBuffer ? new TextDecoder('latin1').decode(it) : it);
        })()",
    );
    let all = all.as_str().unwrap();
    let received = received.lock();
    assert!(
        all.len() > 2_000 && !["secret", "daisy", "JFIF"].iter().any(|it| all.contains(it)),
        "{all}"
    );
    assert!(
        received.contains("GET /sort") && !received.contains("POST") && !received.contains(&token),
        "{received}"
    );
}
