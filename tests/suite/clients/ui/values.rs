//! Ordinary values and long lists can be shown and edited.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{call, fill_in, get, no_complaints, open_after, put, review, shows};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn joiners_and_byte_order_marks_are_text_but_marked_in_keys() -> Result<()> {
    let (turn, shell) = open_after("", "keys").await?;
    let browser = &turn.browser;
    let address = shell.0.members[0].client_address();
    put(&address, "a\u{200d}b", "")?;
    for (key, value, tab) in [
        ("emoji", "👩\u{200d}💻", "Text"),
        ("persian", "می\u{200c}خواهم", "Text"),
        ("marked", "\u{feff}{\"a\":1}", "JSON"),
    ] {
        put(&address, key, value)?;
        browser.eval(&format!("location.hash = '#/keys?as=list&k={key}'"))?;
        browser
            .until(&format!("document.querySelector('.keyname')?.textContent === '{key}'"))
            .await?;
        assert_eq!(
            browser.eval("document.querySelector('[aria-selected=true]').textContent")?,
            tab
        );
    }
    browser.until_shown(r"a\xe2\x80\x8db").await?;
    browser.click(".detail button", "Edit…")?;
    for button in ["Format JSON", "Review…", "Save"] {
        browser.click("dialog button", button)?;
    }
    browser.until_shown("version 2, now").await?;
    assert_eq!(get(&address, "marked")?, Some(("\u{feff}{\n  \"a\": 1\n}".into(), "2".into())));

    browser.click("button", "New key…")?;
    fill_in(browser, "key", "emoji").await?;
    browser.click("dialog button", "Review…")?;
    browser.click("dialog button", "Create")?;
    browser.until_shown("The key already exists").await?;
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn large_values_are_compared_and_saved() -> Result<()> {
    let pairs = |ends: u8| format!("[[{ends},0],{}[{ends},1]]", "[10,20],".repeat(40_000));
    let (turn, shell) = open_after("", "keys?k=pairs").await?;
    let browser = &turn.browser;
    let address = shell.0.members[0].client_address();
    put(&address, "pairs", pairs(1))?;
    browser.reload()?;
    review(browser, &pairs(2)).await?;
    browser.until("document.querySelectorAll('dialog .diff .new').length === 2").await?;
    browser.click("dialog button", "Save")?;
    browser.until_shown("version 2, now").await?;
    ensure!(get(&address, "pairs")? == Some((pairs(2), "2".into())));

    let changes = browser.run(
        r#"const load = (name) => import(new URL(name, document.baseURI));
           const [{ valueDiff }, bytes] = await Promise.all(['value.js', 'bytes.js'].map(load));
           const values = [
             '\n'.repeat(1e6), '['.repeat(1e5) + ']'.repeat(1e5), JSON.stringify(['\\'.repeat(7e5)]),
           ].map(bytes.utf8);
           values.push(bytes.fromHex('ff'.repeat(15e5)));
           return values.map((value) => valueDiff(bytes.utf8('[]'), value).querySelector('.new') !== null);"#,
    )?;
    assert_eq!(changes, json!([true, true, true, true]));
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_selection_outlasts_its_rows_and_a_lease_link_is_exact() -> Result<()> {
    let script = r#"seq 1001 2050 | sed 's/.*/{"key":"&","value":"1"}/' | kvctl import"#;
    let (turn, shell) = open_after(script, "keys?as=list").await?;
    let browser = &turn.browser;
    browser.click("[aria-label='Select 1002']", "")?;
    for page in 1..=10 {
        browser
            .until_shown(&format!(
                "{}00 of 1,050",
                if page < 10 { page.to_string() } else { "1,0".into() }
            ))
            .await?;
        browser.click("button", "Next 100")?;
    }
    browser.until_shown("1,001–1,050").await?;
    browser.click(".selection button", "Delete…")?;
    browser.click("dialog button", "Delete 1 key")?;
    browser.until_shown("1002: 1 key deleted.").await?;

    for id in ["1", "16"] {
        let lease = json!({ "ID": id, "TTL": "600" });
        call(&shell.0.members[0].client_address(), "lease/grant", &lease)?;
    }
    browser.eval("location.hash = '#/leases?id=0000000000000001'")?;
    browser.until_shown("1 of 2 leases").await?;
    ensure!(!shows(browser, "0000000000000010")?);
    Ok(())
}
