//! Chromium without a window, driven by WebDriver.
//!
//! The protocol is JSON over HTTP to `chromedriver`, which starts the browser. Source: W3C
//! WebDriver; commands that begin with `goog/` are chromedriver's own.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::http;
use crate::process::Process;
use crate::programs::installed;
use crate::wait::{self, DEADLINE};

/// Environment variable with the folder for screenshots.
const SCREENSHOTS: &str = "KVD_UI_SCREENSHOTS";

/// Keys that type no text, with their WebDriver codes.
pub mod keys {
    /// Tab.
    pub const TAB: char = '\u{e004}';
    /// Return.
    pub const ENTER: char = '\u{e007}';
    /// Shift, held while the next keys are pressed.
    pub const SHIFT: char = '\u{e008}';
    /// Control, held while the next keys are pressed.
    pub const CONTROL: char = '\u{e009}';
    /// Escape.
    pub const ESCAPE: char = '\u{e00c}';
    /// Arrow down.
    pub const DOWN: char = '\u{e015}';
}

/// A browser with one page. Dropping it ends the browser and its driver.
#[derive(Debug)]
pub struct Browser {
    address: String,
    session: String,
    _driver: Process,
    _folder: TempDir,
}

/// Finds the browser and its driver.
fn programs() -> Option<(PathBuf, PathBuf)> {
    let browser = installed(&["chromium", "chromium-browser", "google-chrome"])?;
    Some((browser, installed(&["chromedriver"])?))
}

impl Browser {
    /// Starts a browser. With a `home`, it checks the certificates of servers, and shows its own. Chromium
    /// keeps both kinds in `.pki/nssdb` there. Otherwise it accepts any server.
    pub async fn start(home: Option<&Path>) -> Result<Browser> {
        let (browser, driver) = programs().context("chromium or chromedriver is not installed")?;
        let folder = tempfile::Builder::new().prefix("kvd-browser-").tempdir()?;
        let mut command = Command::new(driver);
        // Both keep files there, and leave some behind when they are killed.
        command.arg("--port=0").env("TMPDIR", folder.path());
        command.envs(home.map(|home| ("HOME", home)));
        let mut driver = Process::start(command, folder.path(), "chromedriver.log")?;
        let started = "was started successfully on port ";
        driver.wait_log(started, DEADLINE).await?;
        let log = driver.log();
        let port = log
            .split(started)
            .nth(1)
            .and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next())
            .context("chromedriver names its port")?;
        let address = format!("127.0.0.1:{port}");
        let session = open_session(&address, &browser, folder.path(), home.is_none())?;
        Ok(Browser { address, session, _driver: driver, _folder: folder })
    }

    fn post(&self, command: &str, body: &Value) -> Result<Value> {
        let path = format!("/session/{}/{command}", self.session);
        exchange(&self.address, "POST", &path, &body.to_string())
    }

    fn get(&self, command: &str) -> Result<Value> {
        let path = format!("/session/{}/{command}", self.session);
        exchange(&self.address, "GET", &path, "")
    }

    /// Loads a page and waits until it is complete.
    pub fn open(&self, url: &str) -> Result<()> {
        self.post("url", &json!({ "url": url }))?;
        Ok(())
    }

    /// Loads the page again.
    pub fn reload(&self) -> Result<()> {
        self.post("refresh", &json!({}))?;
        Ok(())
    }

    /// Returns the value of an expression in the page.
    pub fn eval(&self, expression: &str) -> Result<Value> {
        let script = format!("return ({expression});");
        self.post("execute/sync", &json!({ "script": script, "args": [] }))
            .with_context(|| format!("in the page: {expression}"))
    }

    /// Runs the body of an async function in the page and returns its result.
    pub fn run(&self, body: &str) -> Result<Value> {
        let script = format!(
            "const done = arguments[arguments.length - 1]; (async () => {{ {body} }})()
             .then((value) => done({{ value: value ?? null }}), (error) => done({{ error: String(error) }}));"
        );
        let answer = self.post("execute/async", &json!({ "script": script, "args": [] }))?;
        match answer["error"].as_str() {
            Some(error) => bail!("in the page: {error}"),
            None => Ok(answer["value"].clone()),
        }
    }

    /// Waits until an expression in the page is true, and returns its value.
    ///
    /// Fails after [`DEADLINE`], and quotes the page.
    pub async fn until(&self, expression: &str) -> Result<Value> {
        let result = wait::closely_until(expression, DEADLINE, || async {
            let value = self.eval(expression)?;
            let is_true = !matches!(value, Value::Null | Value::Bool(false));
            ensure!(is_true && value != json!("") && value != json!(0), "{value}");
            Ok(value)
        })
        .await;
        match result {
            Ok(value) => Ok(value),
            Err(error) => {
                let text = self.eval("document.body.innerText").unwrap_or_default();
                let log = self.log().unwrap_or_default();
                bail!("{error:#}\nthe page:\n{}\nits log: {log:?}", text.as_str().unwrap_or(""))
            }
        }
    }

    /// Presses keys until an expression in the page is true. They are repeated because keys are
    /// lost while the page replaces its content, as they are for a user.
    pub async fn press_until(&self, keys: &str, expression: &str) -> Result<Value> {
        let often = wait::until(expression, DEADLINE, || async {
            self.press(keys)?;
            wait::closely_until(expression, Duration::from_secs(2), || async {
                ensure!(self.eval(expression)? == true, "not yet");
                Ok(())
            })
            .await
        });
        // On an error, `until` reports the state of the page.
        drop(often.await);
        self.until(expression).await
    }

    /// Waits until the page shows a text.
    pub async fn until_shown(&self, text: &str) -> Result<()> {
        let expression = format!("document.body.innerText.includes({})", json!(text));
        self.until(&expression).await?;
        Ok(())
    }

    /// Presses keys one after the other. [`keys::SHIFT`] and [`keys::CONTROL`] are held until the
    /// end.
    pub fn press(&self, keys: &str) -> Result<()> {
        let mut actions = Vec::new();
        let mut held = Vec::new();
        for key in keys.chars() {
            actions.push(json!({ "type": "keyDown", "value": key.to_string() }));
            if key == keys::SHIFT || key == keys::CONTROL {
                held.push(key);
            } else {
                actions.push(json!({ "type": "keyUp", "value": key.to_string() }));
            }
        }
        for key in held {
            actions.push(json!({ "type": "keyUp", "value": key.to_string() }));
        }
        let body = json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": actions }] });
        self.post("actions", &body)?;
        Ok(())
    }

    /// Waits for an enabled element that matches the selector and has this text, and clicks the first. If a
    /// dialog is open, looks only in the top one.
    pub fn click(&self, selector: &str, text: &str) -> Result<()> {
        let script = format!(
            "(() => {{
                const dialogs = [...document.querySelectorAll('dialog[open]')];
                const root = dialogs.at(-1) ?? document;
                const all = [...root.querySelectorAll({})].filter((e) => !e.disabled);
                const one = all.find((e) => e.textContent.trim() === {} && e.getClientRects().length);
                one?.click();
                return one !== undefined;
            }})()",
            json!(selector),
            json!(text)
        );
        let deadline = Instant::now() + DEADLINE;
        while self.eval(&script)? != json!(true) {
            ensure!(Instant::now() < deadline, "there is no {selector} {text:?}");
            std::thread::sleep(wait::INTERVAL);
        }
        Ok(())
    }

    /// Double-clicks the first element that matches the selector with the mouse, and waits for `between`
    /// before the second click.
    pub fn double_click(&self, selector: &str, between: Duration) -> Result<()> {
        let element = self.eval(&format!("document.querySelector({})", json!(selector)))?;
        let down = json!({ "type": "pointerDown", "button": 0 });
        let up = json!({ "type": "pointerUp", "button": 0 });
        let steps = json!([
            { "type": "pointerMove", "origin": element, "x": 0, "y": 0 },
            down, up, { "type": "pause", "duration": between.as_millis() }, down, up,
        ]);
        let mouse = json!({ "type": "pointer", "id": "mouse", "actions": steps });
        self.post("actions", &json!({ "actions": [mouse] }))?;
        Ok(())
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        let body = json!({ "cmd": command, "params": parameters });
        self.post("goog/cdp/execute", &body)
    }

    /// Sets the system's theme, as the page sees it.
    pub fn prefer_dark(&self, dark: bool) -> Result<()> {
        let value = if dark { "dark" } else { "light" };
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": value }] });
        self.devtools("Emulation.setEmulatedMedia", &features)?;
        Ok(())
    }

    /// Sets the size of the page, in pixels.
    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let size = json!({
            "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false,
        });
        self.devtools("Emulation.setDeviceMetricsOverride", &size)?;
        Ok(())
    }

    /// Writes a screenshot to `NAME.png` if `KVD_UI_SCREENSHOTS` names a folder.
    pub fn screenshot(&self, name: &str) -> Result<()> {
        let Some(folder) = std::env::var_os(SCREENSHOTS).map(PathBuf::from) else {
            return Ok(());
        };
        let encoded = self.get("screenshot")?;
        let image = STANDARD.decode(encoded.as_str().context("an image")?)?;
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join(format!("{name}.png")), image)?;
        Ok(())
    }

    /// Returns the new messages in the browser's console since the last call. They include
    /// violations of the content security policy, script errors and failed loads. Answers that only
    /// have an error status are left out, because the page must explain those.
    pub fn log(&self) -> Result<Vec<String>> {
        let log = self.post("se/log", &json!({ "type": "browser" }))?;
        let entries = log.as_array().context("a list")?.iter();
        let entries_of_the_page = entries.filter(|entry| {
            let message = entry["message"].as_str().unwrap_or_default();
            let is_status =
                entry["source"] == "network" && message.contains("responded with a status of");
            !is_status && !message.starts_with("chrome://")
        });
        Ok(entries_of_the_page.map(ToString::to_string).collect())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver is killed in any case. This lets the browser exit cleanly before.
        let path = format!("/session/{}", self.session);
        let patience = Duration::from_secs(5);
        drop(http::request_within(patience, &self.address, "DELETE", &path, "", ""));
    }
}

fn open_session(address: &str, browser: &Path, folder: &Path, accepts_any: bool) -> Result<String> {
    let profile = folder.join("profile");
    let options = json!({
        "binary": browser,
        "args": [
            "--headless=new", "--disable-gpu", "--disable-dev-shm-usage", "--no-sandbox",
            "--no-first-run", "--hide-scrollbars", "--window-size=1280,800",
            format!("--user-data-dir={}", profile.display()),
        ],
        // Answers the question for a client certificate.
        "prefs": { "profile.content_settings.exceptions.auto_select_certificate": {
            "*,*": { "setting": { "filters": [{}] } },
        } },
    });
    let capabilities = json!({
        "browserName": "chrome",
        "acceptInsecureCerts": accepts_any,
        "goog:loggingPrefs": { "browser": "ALL" },
        "goog:chromeOptions": options,
    });
    let body = json!({ "capabilities": { "alwaysMatch": capabilities } }).to_string();
    let reply = exchange(address, "POST", "/session", &body)?;
    let session = reply["sessionId"].as_str().context("a session")?;
    Ok(session.to_owned())
}

fn exchange(address: &str, method: &str, path: &str, body: &str) -> Result<Value> {
    let kind = "Content-Type: application/json\r\n";
    let reply = http::request_within(DEADLINE, address, method, path, kind, body)?;
    let mut answer = reply.json()?;
    if reply.status == 200 {
        return Ok(answer["value"].take());
    }
    let value = &answer["value"];
    bail!("{method} {path}: {}: {}", value["error"], value["message"])
}
