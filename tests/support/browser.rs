//! An open page in a headless Chromium, which is controlled over a pipe (Chrome DevTools Protocol).

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

use crate::{TIMEOUT, wait_until};

pub struct Browser {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
    count: u64,
    /// The page, once there is one.
    session: Option<Value>,
    /// What the page has written to the browser's console.
    pub console: Vec<Value>,
}

impl Browser {
    /// Opens `url` in a window of this width. `None` if there is no Chromium.
    pub fn open(url: &str, width: u32) -> Option<Browser> {
        Command::new("chromium").arg("--version").output().ok()?;
        // The browser reads requests from descriptor 3 and writes replies to 4. The shell turns our pipes into those.
        let script = "exec chromium --headless=new --no-sandbox --disable-gpu --remote-debugging-pipe \
                      about:blank 3<&0 4>&1 </dev/null >/dev/null 2>&1";
        let mut shell = Command::new("sh");
        let shell = shell.args(["-c", script]);
        let mut child =
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
        let mut browser = Browser {
            requests: child.stdin.take().expect("piped"),
            replies: BufReader::new(child.stdout.take().expect("piped")),
            child,
            count: 0,
            session: None,
            console: Vec::new(),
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
        Some(browser)
    }

    /// Sends a request and returns the result.
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.count += 1;
        let mut request = json!({ "id": self.count, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        write!(self.requests, "{request}\0").expect("the browser runs");
        loop {
            let mut reply = self.read();
            if reply["id"] == self.count {
                assert!(reply["error"].is_null(), "{method}: {reply}");
                return reply["result"].take();
            }
        }
    }

    /// The next reply or event.
    fn read(&mut self) -> Value {
        const CONSOLE: [&str; 3] =
            ["Runtime.consoleAPICalled", "Runtime.exceptionThrown", "Log.entryAdded"];
        let mut message = Vec::new();
        let read = self.replies.read_until(0, &mut message);
        assert!(read.expect("a message") > 0, "the browser has ended");
        message.pop();
        let message: Value = serde_json::from_slice(&message).expect("JSON");
        if CONSOLE.iter().any(|event| message["method"] == *event) {
            self.console.push(message.clone());
        }
        message
    }

    /// Loads the page again. Until that is done, there is no page that could answer.
    pub fn reload(&mut self) {
        self.call("Page.enable", json!({}));
        self.call("Page.reload", json!({}));
        while self.read()["method"] != "Page.loadEventFired" {}
    }

    /// The value of a JavaScript expression on the page.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let params = json!({ "expression": expression, "returnByValue": true });
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    /// Chooses files as a person does in the dialogue of the input element `selector`.
    pub fn choose(&mut self, selector: &str, files: &[PathBuf]) {
        let expression = format!("document.querySelector('{selector}')");
        let found = self.call("Runtime.evaluate", json!({ "expression": expression }));
        let input = &found["result"]["objectId"];
        self.call("DOM.setFileInputFiles", json!({ "files": files, "objectId": input }));
    }

    /// Waits until the expression is true.
    pub fn wait_for(&mut self, expression: &str) {
        wait_until(expression, TIMEOUT, || self.evaluate(expression) == true);
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("The page: {}", self.evaluate("document.body.innerText"));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
