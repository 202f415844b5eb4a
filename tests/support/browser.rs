//! Drives a page in headless Chromium, using the Chrome DevTools Protocol over a pipe.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{TIMEOUT, in_new_session, wait_until};

/// A JavaScript function that scrolls the element of a selector into view, and returns its centre.
/// Until a click reaches that element, the page sees no other click.
const AIM: &str = "(selector) => {
    window.clickGuard ??= (event) => {
        if (clickTarget == null || document.querySelector(clickTarget)?.contains(event.target)) {
            window.clickTarget = null;
        } else {
            event.preventDefault();
            event.stopImmediatePropagation();
        }
    };
    addEventListener('click', clickGuard, { capture: true });
    window.clickTarget = selector;
    const element = document.querySelector(selector);
    element.scrollIntoView({ block: 'center' });
    const box = element.getBoundingClientRect();
    return { x: box.x + box.width / 2, y: box.y + box.height / 2 };
}";

/// A headless Chromium with one open page. Dropping it kills the browser.
pub struct Browser {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
    last_id: u64,
    /// The DevTools session of the page, once attached.
    session: Option<Value>,
    /// The console messages, exceptions and log entries of the page.
    pub console: Vec<Value>,
    /// The directory for all files of the browser, which cannot delete them itself when it is
    /// killed.
    _profile: TempDir,
}

impl Browser {
    /// Opens `url` in a viewport `width` pixels wide. Returns `None` if Chromium is not installed.
    pub fn open(url: &str, width: u32) -> Option<Browser> {
        Command::new("chromium").arg("--version").output().ok()?;
        // Chromium reads requests from fd 3 and writes replies to fd 4. The shell maps our pipes to
        // them.
        let script = "exec chromium --headless=new --no-sandbox --disable-gpu \
                      --ignore-certificate-errors \
                      --remote-debugging-pipe about:blank 3<&0 4>&1 </dev/null >/dev/null 2>&1";
        let profile = tempfile::tempdir().expect("create a temporary directory");
        let mut shell = Command::new("sh");
        in_new_session(&mut shell).args(["-c", script]);
        for variable in ["TMPDIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"] {
            shell.env(variable, profile.path());
        }
        let mut child =
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
        let mut browser = Browser {
            requests: child.stdin.take().expect("piped"),
            replies: BufReader::new(child.stdout.take().expect("piped")),
            child,
            last_id: 0,
            session: None,
            console: Vec::new(),
            _profile: profile,
        };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attached = browser.call(
            "Target.attachToTarget",
            json!({ "targetId": page["targetId"], "flatten": true }),
        );
        browser.session = Some(attached["sessionId"].clone());
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        browser.call("Emulation.setDeviceMetricsOverride", size);
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser.call("Page.navigate", json!({ "url": url }));
        browser.wait_for("location.href !== 'about:blank' && document.readyState === 'complete'");
        Some(browser)
    }

    /// Calls a DevTools method without waiting for its result.
    fn send(&mut self, method: &str, params: Value) {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        write!(self.requests, "{request}\0").expect("the browser runs");
    }

    /// Calls a DevTools method and returns its result.
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.send(method, params);
        loop {
            let mut reply = self.read();
            if reply["id"] == self.last_id {
                assert!(reply["error"].is_null(), "{method}: {reply}");
                return reply["result"].take();
            }
        }
    }

    /// Reads the next reply or event.
    fn read(&mut self) -> Value {
        const CONSOLE: [&str; 3] =
            ["Runtime.consoleAPICalled", "Runtime.exceptionThrown", "Log.entryAdded"];
        let mut message = Vec::new();
        let read = self.replies.read_until(0, &mut message);
        assert!(read.expect("failed to read from the browser") > 0, "the browser has exited");
        message.pop();
        let message: Value = serde_json::from_slice(&message).expect("JSON");
        if CONSOLE.iter().any(|event| message["method"] == *event) {
            self.console.push(message.clone());
        }
        message
    }

    /// Reloads the page and waits for it to load, because it cannot handle requests before that.
    pub fn reload(&mut self) {
        self.call("Page.enable", json!({}));
        self.call("Page.reload", json!({}));
        while self.read()["method"] != "Page.loadEventFired" {}
    }

    /// Reloads the page, and answers its requests for URLs that match `pattern` with `script`.
    pub fn reload_with_script(&mut self, pattern: &str, script: &str) {
        self.call("Page.enable", json!({}));
        self.call("Fetch.enable", json!({ "patterns": [{ "urlPattern": pattern }] }));
        self.send("Page.reload", json!({}));
        loop {
            let event = self.read();
            if event["method"] == "Page.loadEventFired" {
                return;
            }
            if event["method"] == "Fetch.requestPaused" {
                let response = json!({
                    "requestId": event["params"]["requestId"],
                    "responseCode": 200,
                    "responseHeaders": [{ "name": "Content-Type", "value": "text/javascript" }],
                    "body": BASE64_STANDARD.encode(script),
                });
                self.send("Fetch.fulfillRequest", response);
            }
        }
    }

    /// Evaluates a JavaScript expression on the page, awaiting it if it is a promise.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let params =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    /// Clicks the first element that matches `selector`. A page that is still loading can move the
    /// element away from the pointer. Such a click has no effect, and the pointer follows.
    pub fn click(&mut self, selector: &str) {
        wait_until(&format!("a click reaches {selector}"), TIMEOUT, || {
            let centre = self.evaluate(&format!("({AIM})({selector:?})"));
            let x = centre["x"].as_f64().expect(selector);
            let y = centre["y"].as_f64().expect(selector);
            for kind in ["mousePressed", "mouseReleased"] {
                self.call(
                    "Input.dispatchMouseEvent",
                    json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 }),
                );
            }
            // The variable is gone if the click has loaded another page.
            self.evaluate("window.clickTarget != null") != true
        });
    }

    /// Presses the key with this name and Windows key `code`, such as `Escape` and 27.
    pub fn press(&mut self, key: &str, code: u8) {
        for kind in ["rawKeyDown", "keyUp"] {
            let event = json!({ "type": kind, "key": key, "windowsVirtualKeyCode": code });
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Clicks `selector`, and returns the content of the file `target` that the browser then saves.
    pub fn download(&mut self, selector: &str, target: &Path) -> Vec<u8> {
        let behavior = json!({ "behavior": "allow", "downloadPath": target.parent() });
        self.call("Page.setDownloadBehavior", behavior);
        self.click(selector);
        // Chromium reserves the name with an empty file, and then renames the download over it.
        let is_saved = || target.metadata().is_ok_and(|file| file.len() > 0);
        wait_until("the file is saved", TIMEOUT, is_saved);
        std::fs::read(target).expect("the file is readable")
    }

    fn save_screenshot(&mut self, file: &Path) {
        let screenshot =
            self.call("Page.captureScreenshot", json!({ "captureBeyondViewport": true }));
        let png = BASE64_STANDARD.decode(screenshot["data"].as_str().expect("a text"));
        std::fs::write(file, png.expect("Base64")).expect("the directory is writable");
    }

    /// Checks the current page against WCAG 2.2 AA with axe-core, in both colour schemes. If
    /// `SCREENSHOTS` names a directory, it also saves a picture of each there.
    pub fn check_accessibility(&mut self, state: &str) {
        let Ok(axe) = std::fs::read_to_string(crate::root().join("data/axe/axe.min.js")) else {
            return crate::skipped("axe-core is missing; `make data` fetches it");
        };
        if self.evaluate("typeof axe") == "undefined" {
            self.evaluate(&axe);
        }
        for scheme in ["dark", "light"] {
            let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
            self.call("Emulation.setEmulatedMedia", json!({ "features": features }));
            if let Some(directory) = std::env::var_os("SCREENSHOTS") {
                self.save_screenshot(&Path::new(&directory).join(format!("{state}, {scheme}.png")));
            }
            let findings = self.evaluate(
                "axe.run({ runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa'] })
                    .then(found => found.violations.map(it => `${it.id}: ${it.nodes[0].html} \
                 ${it.nodes[0].failureSummary}`))",
            );
            assert_eq!(findings, json!([]), "{state}, {scheme}");
        }
    }

    /// Waits until a JavaScript expression is true.
    pub fn wait_for(&mut self, expression: &str) {
        wait_until(expression, TIMEOUT, || self.evaluate(expression) == true);
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("The page: {}", self.evaluate("document.body.innerText"));
        }
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}
