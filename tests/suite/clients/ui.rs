//! The web page in a real browser: every view, with and without TLS and users, by mouse and by
//! keyboard alone.
//!
//! `KVD_UI_SCREENSHOTS=FOLDER` keeps screenshots: light and dark, wide and narrow.

mod accidents;
mod certificates;
mod keyboard;
mod modules;
mod outcomes;
mod pasting;
mod ports;
mod quotas;
mod tenant;
mod undo;
mod users;
mod values;
mod views;
mod watching;

use std::path::Path;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kvd_tests::browser::Browser;
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use crate::kvctl_scripts::Shell;

/// Allows one browser at a time, because several would only wait for each other.
static TURN: Mutex<()> = Mutex::const_new(());

/// A browser, and the lock that lets the test use it.
pub struct Turn {
    pub browser: Browser,
    _guard: MutexGuard<'static, ()>,
}

/// Waits for the lock and starts a browser.
pub async fn turn() -> Result<Turn> {
    turn_with(None).await
}

/// As [`turn`], with the certificates in the NSS database below `home`.
pub async fn turn_with(home: Option<&Path>) -> Result<Turn> {
    let guard = TURN.lock().await;
    let browser = Browser::start(home).await?;
    Ok(Turn { browser, _guard: guard })
}

/// Starts one member, runs `script` against it, and opens `view`.
async fn open_after(script: &str, view: &str) -> Result<(Turn, Shell)> {
    let turn = turn().await?;
    let shell = Shell(Cluster::start(1, &["--bcrypt-cost=4"]).await?);
    shell.run(script)?;
    turn.browser.open(&format!("{}/ui/#/{view}", shell.0.members[0].client_url()))?;
    Ok((turn, shell))
}

/// Waits for the field `name`, and replaces its text.
async fn fill_in(browser: &Browser, name: &str, text: &str) -> Result<()> {
    let field = format!("document.querySelector('[name={name}]')");
    browser.until(&field).await?;
    browser.run(&format!("{field}.value = {};", json!(text)))?;
    Ok(())
}

/// Opens the editor of the key that is shown, replaces its value, and goes on to the review.
async fn review(browser: &Browser, value: &str) -> Result<()> {
    browser.click(".detail button", "Edit…")?;
    fill_in(browser, "value", value).await?;
    browser.click("dialog button", "Review…")
}

/// Returns true if the page has a text at this moment.
fn shows(browser: &Browser, text: &str) -> Result<bool> {
    Ok(browser.eval(&format!("document.body.innerText.includes({})", json!(text)))? == true)
}

/// Loses the answer to the page's next request that contains `word`.
fn lose_answer(browser: &Browser, word: &str) -> Result<()> {
    browser.run(&format!(
        "const send = fetch;
         window.fetch = async (url, init) => {{
           const response = await send(url, init);
           if (!`${{url}} ${{init?.body}}`.includes('{word}')) return response;
           window.fetch = send;
           throw new Error('cut');
         }};"
    ))?;
    Ok(())
}

pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Calls the gateway of a member without TLS.
pub fn call(address: &str, path: &str, body: &Value) -> Result<Value> {
    let reply = http::post(address, &format!("/v3/{path}"), &body.to_string())?;
    ensure!(reply.status == 200, "{path}: {reply:?}");
    reply.json()
}

pub fn put(address: &str, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Value> {
    let body = json!({ "key": encode(key), "value": encode(value) });
    call(address, "kv/put", &body)
}

/// Returns the value and version of a key, or `None` if it does not exist.
pub fn get(address: &str, key: &str) -> Result<Option<(String, String)>> {
    let answer = call(address, "kv/range", &json!({ "key": encode(key) }))?;
    let pair = &answer["kvs"][0];
    if pair.is_null() {
        return Ok(None);
    }
    let value = STANDARD.decode(pair["value"].as_str().unwrap_or_default())?;
    let version = pair["version"].as_str().unwrap_or_default().to_owned();
    Ok(Some((String::from_utf8(value)?, version)))
}

/// Script that returns the faults of the page in its current state: text without contrast, controls
/// without a name, content wider than the page, tabs off the screen.
const FAULTS: &str = r"
const faults = [];
const shown = { opacityProperty: true, visibilityProperty: true };
const seen = (e) => e.checkVisibility(shown) && e.getClientRects().length > 0;
const parse = (text) => {
  const numbers = text.match(/[\d.]+/g).map(Number);
  return { rgb: numbers.slice(0, 3), alpha: numbers[3] ?? 1 };
};
const luminance = (rgb) => {
  const linear = (v) => (v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
  const [r, g, b] = rgb.map((v) => linear(v / 255));
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const behind = (e) => {
  for (let at = e; at; at = at.parentElement) {
    const { rgb, alpha } = parse(getComputedStyle(at).backgroundColor);
    if (alpha === 1) return rgb;
  }
  return [255, 255, 255];
};
for (const e of document.querySelectorAll('body *')) {
  if (!seen(e) || e.closest('[disabled], .visually-hidden, svg, dialog:not([open]), [inert]')) continue;
  const text = [...e.childNodes].some((n) => n.nodeType === Node.TEXT_NODE && n.data.trim());
  if (!text) continue;
  const front = luminance(parse(getComputedStyle(e).color).rgb);
  const back = luminance(behind(e));
  const contrast = (Math.max(front, back) + 0.05) / (Math.min(front, back) + 0.05);
  if (contrast >= 4.5) continue;
  const what = `${e.tagName}.${e.className} ${e.textContent.slice(0, 40)}`;
  faults.push(`contrast ${contrast.toFixed(2)}: ${what}`);
}
const controls = 'a, button, input, textarea, [tabindex], svg[role=img], meter, progress';
for (const e of document.querySelectorAll(controls)) {
  if (!seen(e) || e.tabIndex === -1) continue;
  const named = e.textContent.trim() || e.getAttribute('aria-label') || e.labels?.length || e.title;
  if (!named) faults.push(`no name: ${e.outerHTML.slice(0, 120)}`);
}
for (const e of document.querySelectorAll('[style]')) faults.push(`inline style: ${e.tagName}`);
const wide = document.documentElement.scrollWidth - document.documentElement.clientWidth;
if (wide > 0) faults.push(`${wide} pixels too wide`);
for (const e of document.querySelectorAll('#nav a')) {
  const { left, right } = e.getBoundingClientRect();
  if (left < 0 || right > innerWidth) faults.push(`off the screen: the tab ${e.textContent}`);
}
return faults;
";

/// Checks the page in both themes, wide and narrow, and keeps screenshots.
pub fn look(browser: &Browser, name: &str) -> Result<()> {
    for (size, width, height) in [("wide", 1280, 800), ("narrow", 390, 844)] {
        browser.resize(width, height)?;
        for (theme, dark) in [("light", false), ("dark", true)] {
            browser.prefer_dark(dark)?;
            // Colours change gradually if the system allows motion.
            browser.run(
                "await Promise.allSettled(document.getAnimations().map((a) => a.finished));",
            )?;
            browser.screenshot(&format!("{name}-{theme}-{size}"))?;
            let faults = browser.run(FAULTS)?;
            ensure!(faults == json!([]), "{name}, {theme}, {size}: {faults:#}");
        }
    }
    browser.resize(1280, 800)?;
    browser.prefer_dark(false)
}

/// Checks that the content security policy has blocked nothing and no script has failed.
pub fn no_complaints(browser: &Browser) -> Result<()> {
    let log = browser.log()?;
    ensure!(log.is_empty(), "the browser's console: {log:#?}");
    Ok(())
}
