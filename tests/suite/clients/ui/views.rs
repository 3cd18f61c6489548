//! Every view, on a cluster of three.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::browser::{Browser, keys};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use serde_json::json;

use super::{call, encode, get, look, no_complaints, put, turn};
use crate::kvctl_incidents::run;

/// A value that changes the title if the page ever treats it as markup.
const HOSTILE: &str =
    "<img src=x onerror=\"document.title='hit'\"><script>document.title='hit'</script>";

/// Makes keys of every kind, and leases. Returns the ID of a lease with two keys.
fn fill(address: &str) -> Result<String> {
    for port in [5432, 5433, 5434] {
        let value = json!({ "host": "db.internal", "port": port, "replicas": ["a", "b"] });
        put(address, "/app/database", value.to_string())?;
    }
    put(address, "/app/motd", "Welcome.\nClosed on Sunday.\n")?;
    put(address, "/app/motd", "Welcome.\nClosed on Saturday.\nThere is tea.\n")?;
    put(address, b"/bin/\x00\xff", (0..=255u8).collect::<Vec<u8>>())?;
    put(address, HOSTILE, HOSTILE)?;
    put(address, "/big", "0123456789abcde\n".repeat(8_192))?;
    let operations: Vec<_> = (0..120)
        .map(|i| json!({ "request_put": { "key": encode(format!("/pods/web-{i:03}")), "value": encode("Running") } }))
        .collect();
    call(address, "kv/txn", &json!({ "success": operations }))?;
    let granted = call(address, "lease/grant", &json!({ "TTL": "900", "ID": "74565" }))?;
    let lease = granted["ID"].as_str().unwrap_or_default().to_owned();
    for key in ["/services/a", "/services/b"] {
        let body = json!({ "key": encode(key), "value": encode("10.0.0.1:80"), "lease": lease });
        call(address, "kv/put", &body)?;
    }
    Ok(lease)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn every_view_shows_what_the_cluster_has() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let mut cluster = Cluster::start(3, &["--max-txn-ops", "200"]).await?;
    let address = cluster.members[0].client_address();
    fill(&address)?;
    browser.open(&format!("http://{address}/ui"))?;
    the_cluster(browser).await?;
    an_alarm(browser, &address).await?;
    for member in &cluster.members {
        let defragmentations = member.metric("etcd_disk_backend_defrag_duration_seconds_count")?;
        ensure!(defragmentations == 1.0, "{}", member.name());
    }
    the_keys(browser).await?;
    a_key(browser).await?;
    changes(browser, &address).await?;
    several_keys(browser, &address).await?;
    hostile_names(browser).await?;
    the_watch(browser, &address).await?;
    the_leases(browser, &address).await?;
    the_metrics(browser, &cluster.members[1].client_address()).await?;
    a_secret(browser, &address).await?;
    earlier_lives(browser, &address).await?;
    the_frame(browser).await?;
    no_complaints(browser)?;

    browser.eval("location.hash = '#/cluster'")?;
    a_compaction(browser, &address).await?;
    cluster.members[2].kill()?;
    browser.until_shown("2 of 3 reachable").await?;
    browser.until("document.querySelector('tbody .state.bad')").await?;
    browser.until_shown("down since ").await?;
    browser.until_shown("kvctl member replace m2").await?;
    the_findings_of_doctor(browser, &cluster.members[0]).await?;
    look(browser, "cluster-one-down")?;
    cluster.members[0].terminate(Duration::from_secs(30)).await?;
    browser.until_shown("This member has not responded since").await?;
    look(browser, "no-answer")
}

async fn the_findings_of_doctor(browser: &Browser, member: &Member) -> Result<()> {
    let (is_set, text) = run(member, "quota set /last --keys=1")?;
    ensure!(is_set, "{text}");
    wait::until("the same findings", DEADLINE, || async {
        let (_, text) = run(member, "doctor -w json")?;
        let findings = text.lines().flat_map(serde_json::from_str::<serde_json::Value>);
        let headlines = findings.filter_map(|finding| {
            Some(finding["problem"].as_str()?.split("; ").next()?.to_owned())
        });
        let problems = Vec::from_iter(headlines);
        let script = "[...document.querySelectorAll('.problems strong')].map(it => it.textContent)";
        let shown = browser.eval(script)?;
        ensure!(problems.len() >= 2 && shown == json!(problems), "{shown}\n{text}");
        Ok(())
    })
    .await
}

async fn the_cluster(browser: &Browser) -> Result<()> {
    browser
        .until("document.querySelectorAll('[aria-label=Members] tbody tr').length === 3")
        .await?;
    browser.until("document.querySelectorAll('tbody .state.good').length === 3").await?;
    browser.until_shown("3 of 3 reachable").await?;
    browser.until_shown("tolerates 1 failure").await?;
    let leaders = browser.eval("document.querySelectorAll('tbody .role-leader').length")?;
    ensure!(leaders == json!(1), "{leaders} leaders");
    browser.until("document.querySelectorAll('.checks .good').length === 4").await?;
    browser.until("document.querySelector('#health').textContent === 'cluster healthy'").await?;
    browser.until("document.querySelectorAll('tbody th a[href$=\"/ui/\"]').length === 3").await?;
    browser.until_shown(" of 2.00 GiB").await?;
    browser.until_shown("no corruption alarm").await?;
    browser.until_shown("Request latency, p99").await?;
    let mentions_autopilot = browser.eval("document.body.innerText.includes('Autopilot')")?;
    ensure!(mentions_autopilot == json!(false), "autopilot is off");
    look(browser, "cluster")
}

async fn an_alarm(browser: &Browser, address: &str) -> Result<()> {
    let status = call(address, "maintenance/status", &json!({}))?;
    let id = &status["header"]["member_id"];
    let alarm = |action| json!({ "action": action, "memberID": id, "alarm": "NOSPACE" });
    call(address, "maintenance/alarm", &alarm("ACTIVATE"))?;
    browser.until_shown("NOSPACE raised by m0.").await?;
    browser.until("document.querySelectorAll('tbody .state.bad').length === 1").await?;
    browser.until("document.querySelector('#health').textContent === 'alarm NOSPACE'").await?;
    look(browser, "cluster-alarm")?;
    // The alarm offers what ends it.
    browser.click(".alarmed button", "Compact…")?;
    browser.until_shown("Removes the history of all keys").await?;
    browser.click("dialog button", "Cancel")?;
    browser.until_shown("kvctl compaction now").await?;
    browser.click(".alarmed button", "Defragment…")?;
    browser.click("dialog button", "Defragment")?;
    browser.until_shown("Defragment: done.").await?;
    browser.click(".alarmed button", "Disarm alarms…")?;
    browser.click("dialog button", "Disarm alarms")?;
    browser.until("!document.querySelector('.alarmed').checkVisibility()").await?;
    Ok(())
}

async fn a_compaction(browser: &Browser, address: &str) -> Result<()> {
    let last = put(address, "/last", "1")?;
    put(address, "/last", "2")?;
    browser.until_shown("Maintenance").await?;
    browser.click("button", "Compact…")?;
    browser.click("dialog button", "Compact")?;
    browser.until_shown("Compact: done.").await?;
    let old = json!({ "key": encode("/last"), "revision": last["header"]["revision"] });
    ensure!(call(address, "kv/range", &old).is_err(), "the old value can still be read");
    Ok(())
}

async fn the_keys(browser: &Browser) -> Result<()> {
    browser.click("nav a", "Keys")?;
    browser.until_shown("127 keys at revision").await?;
    browser.until_shown("Space used in this folder").await?;
    look(browser, "folders")?;
    // The size in the list is that of the value.
    browser
        .until("[...document.querySelectorAll('.keylist li')].some((e) => e.innerText.replace(/\\s+/g, ' ').trim() === '/big 128 KiB')")
        .await?;
    browser.click(".keylist .name", "/pods/")?;
    browser.until_shown("100 keys and more at revision").await?;
    browser.until("document.querySelector('.keylist .name').textContent === 'web-000'").await?;
    browser.until("document.querySelector('.keyname')?.textContent === '/pods/web-000'").await?;
    browser.eval("location.hash = '#/keys?as=containing&p=eb-11'")?;
    browser.until_shown("10 keys at revision").await?;
    browser.eval("location.hash = '#/keys?as=list'")?;
    browser.until_shown("1–100 of 127 keys at revision").await?;
    browser.click("button", "Next 100")?;
    browser.until("document.querySelectorAll('.keylist li').length === 127").await?;
    look(browser, "keys")?;
    browser.eval("(document.querySelector('[name=way]').value = 'folders', document.querySelector('[name=prefix]').value = '/app/', true)")?;
    browser.click("button", "Search")?;
    browser.until("document.querySelectorAll('.keylist li').length === 2").await?;
    // Show the store as it was before the message of the day.
    browser.eval("(document.querySelector('[name=revision]').value = '2', true)")?;
    browser.click("button", "Search")?;
    browser.until_shown("1 key at revision 2").await?;
    browser.eval("(document.querySelector('[name=revision]').value = 'x', true)")?;
    browser.click("button", "Search")?;
    browser.until_shown("The revision must be a positive integer.").await?;
    Ok(())
}

async fn a_key(browser: &Browser) -> Result<()> {
    browser.eval("location.hash = '#/keys?p=/app/&k=/app/database'")?;
    browser.until_shown("5434").await?;
    browser.until("document.querySelectorAll('.versions li').length === 3").await?;
    browser.until_shown("the key did not exist before that").await?;
    browser.eval("(document.querySelector('.versions details').open = true, true)")?;
    browser
        .until("document.querySelector('.versions .diff .gone')?.textContent.includes('5433')")
        .await?;
    browser
        .until("/\\d:\\d\\d/.test(document.querySelector('.versions summary').textContent)")
        .await?;
    look(browser, "key")?;
    for (tab, text) in [("Hex", "00000000  7b 22"), ("Text", "{\"host\""), ("JSON", "\"host\": ")] {
        browser.click("[role=tab]", tab)?;
        browser
            .until(&format!("document.querySelector('.value').innerText.includes({})", json!(text)))
            .await?;
    }
    broken_json(browser).await?;
    browser.eval("location.hash = '#/keys?k=/bin/' + encodeURIComponent('\\\\x00\\\\xff')")?;
    browser.until_shown("f0 f1 f2 f3 f4 f5 f6 f7").await?;
    browser.eval("location.hash = '#/keys?k=/big'")?;
    browser.until_shown("The first 32.0 KiB of 128 KiB.").await?;
    browser.click("button", "Show all")?;
    browser.until("document.querySelector('.value pre').textContent.length === 131072").await?;
    browser.eval("location.hash = '#/keys?k=/nothing'")?;
    browser.until_shown("There is no such key.").await
}

/// Compares a folder with an earlier revision, and restores the deleted keys.
async fn changes(browser: &Browser, address: &str) -> Result<()> {
    for (key, value) in [("/undo/a", "old"), ("/undo/b", "old")] {
        put(address, key, value)?;
    }
    call(address, "lease/grant", &json!({ "ID": "4711", "TTL": "600" }))?;
    call(address, "kv/put", &json!({ "key": encode("/undo/lock"), "lease": "4711" }))?;
    let last = put(address, "/undo/c", "old")?;
    call(address, "lease/revoke", &json!({ "ID": "4711" }))?;
    put(address, "/undo/a", "new")?;
    put(address, "/undo/d", "new")?;
    call(address, "kv/deleterange", &json!({ "key": encode("/undo/b") }))?;
    browser.eval("location.hash = '#/keys?p=/undo/'")?;
    browser.until_shown("3 keys at revision").await?;
    browser.click("button", "Changes…")?;
    let since = last["header"]["revision"].as_str().unwrap_or_default();
    browser.until("document.querySelector('[name=since]')").await?;
    browser.eval(&format!("(document.querySelector('[name=since]').value = '{since}', true)"))?;
    browser.click("button", "Compare")?;
    browser.until_shown("1 added, 2 removed, 1 changed from revision").await?;
    browser.eval("(document.querySelector('.events details').open = true, true)")?;
    browser
        .until("document.querySelector('.events .diff .new')?.textContent.includes('new')")
        .await?;
    look(browser, "changes")?;
    browser.click("button", "Restore the deleted keys…")?;
    browser.until_shown("This skips 1 key that had a lease.").await?;
    browser.click("dialog button", "Restore")?;
    browser.until_shown("1 key restored.").await?;
    browser.until_shown("1 added, 1 removed, 1 changed from revision").await?;
    for (key, value) in [
        ("/undo/a", Some("new")),
        ("/undo/b", Some("old")),
        ("/undo/d", Some("new")),
        ("/undo/lock", None),
    ] {
        let stored = get(address, key)?.map(|(stored, _)| stored);
        ensure!(stored.as_deref() == value, "{key}: {stored:?}");
    }
    let undone = json!({ "key": encode("/undo/"), "range_end": encode("/undo0") });
    call(address, "kv/deleterange", &undone)?;
    Ok(())
}

/// Deletes a folder, and several keys at once. Undoing brings them back.
async fn several_keys(browser: &Browser, address: &str) -> Result<()> {
    for key in ["/old/a/1", "/old/a/2", "/old/b", "/old/c", "/old/d"] {
        put(address, key, "x")?;
    }
    browser.eval("location.hash = '#/keys?p=/old/'")?;
    browser.until_shown("5 keys at revision").await?;
    for name in ["/old/a/", "/old/b"] {
        let select =
            format!("(document.querySelector('[aria-label=\"Select {name}\"]').click(), true)");
        browser.eval(&select)?;
    }
    browser.until_shown("2 selected").await?;
    look(browser, "selected")?;
    browser.click("button", "Delete…")?;
    browser.until_shown("3 keys will be deleted:").await?;
    look(browser, "delete-several")?;
    // A key that another client writes in the meantime is not deleted without a further question.
    put(address, "/old/a/2", "new")?;
    browser.click("dialog button", "Delete 3 keys")?;
    browser.until_shown("Other clients have changed keys in the meantime.").await?;
    ensure!(get(address, "/old/b")?.is_some(), "nothing is deleted yet");
    browser.click("dialog button", "Delete 3 keys")?;
    browser.until_shown("3 keys deleted.").await?;
    browser.until_shown("2 keys at revision").await?;
    for (key, is_there) in [("/old/a/1", false), ("/old/b", false), ("/old/c", true)] {
        ensure!(get(address, key)?.is_some() == is_there, "{key}");
    }
    browser.click("button", "Delete this folder…")?;
    browser.until_shown("2 keys will be deleted:").await?;
    browser.click("dialog button", "Delete 2 keys")?;
    browser.until_shown("2 keys deleted.").await?;
    browser
        .until("!decodeURIComponent(location.hash).includes('/old/') && document.querySelectorAll('.keylist li').length > 0")
        .await?;
    ensure!(get(address, "/old/c")?.is_none(), "the folder is deleted");
    Ok(())
}

/// Makes valid JSON invalid in the editor, which says so before it is saved.
async fn broken_json(browser: &Browser) -> Result<()> {
    browser.click("button", "Edit…")?;
    browser.until("document.querySelector('dialog textarea')").await?;
    browser.eval("(document.querySelector('dialog textarea').value = '{', true)")?;
    browser.click("dialog button", "Review…")?;
    browser.until_shown("the new one is not:").await?;
    look(browser, "broken-json")?;
    for answer in ["Cancel", "Discard"] {
        browser.until("document.querySelectorAll('dialog').length === 1").await?;
        browser.press(&keys::ESCAPE.to_string())?;
        browser.until_shown("Discard your changes?").await?;
        browser.click("button", answer)?;
    }
    browser.until("!document.querySelector('dialog')").await?;
    Ok(())
}

/// Checks the history of keys: one that was deleted twice and exists again, one that is deleted,
/// and one whose old revisions were compacted.
async fn earlier_lives(browser: &Browser, address: &str) -> Result<()> {
    let delete = json!({ "key": encode("/app/phoenix") });
    put(address, "/app/phoenix", "first")?;
    put(address, "/app/phoenix", "first, changed")?;
    call(address, "kv/deleterange", &delete)?;
    // The page looks through fewer revisions at once than there are in between.
    for number in 0..100 {
        put(address, "/app/noise", number.to_string())?;
    }
    let second = put(address, "/app/phoenix", "second")?;
    call(address, "kv/deleterange", &delete)?;
    put(address, "/app/phoenix", "third")?;
    browser.eval("location.hash = '#/keys?p=/app/&k=/app/phoenix'")?;
    browser.until("document.querySelectorAll('.versions > li').length === 6").await?;
    browser.click("button", "Older versions")?;
    browser.until_shown("the key did not exist before that").await?;
    let script = "[...document.querySelectorAll('.versions > li')].map((e) => \
                 e.classList.contains('deletion') ? 'deleted' : \
                 e.querySelector('.muted').textContent.split(' · ')[0])";
    let expected =
        json!(["version 1, now", "deleted", "version 1", "deleted", "version 2", "version 1"]);
    let versions = browser.eval(script)?;
    ensure!(versions == expected, "{versions}");
    browser.eval("(document.querySelectorAll('.versions details')[2].open = true, true)")?;
    browser.until_shown("first, changed").await?;
    look(browser, "key-earlier-lives")?;

    // A deleted key has a history, too.
    call(address, "kv/deleterange", &delete)?;
    browser.eval("location.hash = '#/keys?k=/app/phoenix'")?;
    browser.until_shown("There is no such key.").await?;
    browser.until("document.querySelector('.versions > li.deletion + li details')").await?;
    browser.eval("(document.querySelector('.versions details').open = true, true)")?;
    browser.until_shown("third").await?;
    browser.click("button", "Edit from this version…")?;
    browser.until("document.querySelector('dialog[open] textarea')?.value === 'third'").await?;
    browser.click("button", "Cancel")?;

    put(address, "/app/phoenix", "fourth")?;
    let revision = second["header"]["revision"].clone();
    call(address, "kv/compaction", &json!({ "revision": revision }))?;
    browser.eval("location.hash = '#/keys?p=/app/&k=/app/phoenix'")?;
    browser.until_shown("was compacted.").await?;
    let versions = browser.eval(script)?;
    let expected = json!(["version 1, now", "deleted", "version 1", "deleted", "version 1"]);
    ensure!(versions == expected, "{versions}");
    Ok(())
}

async fn hostile_names(browser: &Browser) -> Result<()> {
    let open = format!("location.hash = '#/keys?k=' + encodeURIComponent({})", json!(HOSTILE));
    browser.eval(&open)?;
    browser
        .until(&format!("document.querySelector('.value pre')?.textContent === {}", json!(HOSTILE)))
        .await?;
    let made = browser.eval("document.querySelectorAll('main img, main script').length")?;
    ensure!(made == json!(0), "a value became markup");
    browser.press("d")?;
    browser.until("document.querySelector('dialog[open]')").await?;
    look(browser, "hostile-delete")?;
    browser.click("button", "Cancel")?;
    let title = browser.eval("document.title")?;
    ensure!(title == json!("Keys · kvd"), "{title}");
    Ok(())
}

async fn the_watch(browser: &Browser, address: &str) -> Result<()> {
    browser.eval("location.hash = '#/watch?p=/live/'")?;
    browser.until_shown("Watching since revision").await?;
    put(address, "/live/a", "one")?;
    put(address, "/live/a", "two")?;
    put(address, "/other", "unseen")?;
    call(address, "kv/deleterange", &json!({ "key": encode("/live/a") }))?;
    browser.until("document.querySelectorAll('.events li').length === 3").await?;
    let kinds =
        browser.eval("[...document.querySelectorAll('.events .tag')].map((e) => e.textContent)")?;
    ensure!(kinds == json!(["deleted", "changed", "created"]), "{kinds}");
    browser.eval("(document.querySelectorAll('.events details')[1].open = true)")?;
    browser
        .until("document.querySelector('.events .diff .new')?.textContent.includes('two')")
        .await?;
    look(browser, "watch")?;
    browser.click("button", "Pause")?;
    put(address, "/live/b", "held")?;
    browser.until_shown("paused, 1 waiting").await?;
    browser.click("button", "Resume")?;
    browser.until("document.querySelectorAll('.events li').length === 4").await?;
    browser.click("button", "Stop")?;
    browser.until_shown("Stopped.").await?;
    // Return from the past to the current revision.
    browser.click("button", "Clear")?;
    browser.eval("(document.querySelector('[name=from]').value = '2', document.querySelector('[name=key]').value = '/app/database', true)")?;
    browser.click("button", "Start")?;
    browser.until("document.querySelectorAll('.events li').length === 3").await?;
    browser.click("button", "Stop")
}

async fn the_leases(browser: &Browser, address: &str) -> Result<()> {
    browser.click("nav a", "Leases")?;
    browser.until_shown("1 lease").await?;
    browser.until_shown("/services/b").await?;
    look(browser, "leases")?;
    // A key shows for how long it has to live, and a new one can get a time.
    browser.eval("location.hash = '#/keys?p=/services/&k=/services/a'")?;
    browser.until("document.querySelectorAll('.keylist .lifetime').length === 2").await?;
    browser
        .until("/Time to live\\s+1\\d min( \\d+ s)? by lease/.test(document.body.innerText)")
        .await?;
    look(browser, "key-with-lease")?;
    browser.press("n")?;
    browser.until("document.activeElement.name === 'key'").await?;
    browser.eval("(document.activeElement.value = '/services/short', true)")?;
    browser.eval("(document.querySelector('[name=lease]').value = '2h', true)")?;
    browser.click("dialog button", "Review…")?;
    browser.click("dialog button", "Create")?;
    browser
        .until("/Time to live\\s+(2 h|1 h \\d+ min) by lease/.test(document.body.innerText)")
        .await?;
    let request = json!({ "key": encode("/services/short") });
    let made = call(address, "kv/range", &request)?;
    let lease = json!({ "ID": made["kvs"][0]["lease"] });
    call(address, "lease/revoke", &lease)?;
    browser.click("nav a", "Leases")?;
    browser.until_shown("1 lease").await?;
    // The question names a key that the list does not have yet.
    browser.until_shown("/services/b").await?;
    let late = json!({ "key": encode("/services/c"), "lease": "74565" });
    call(address, "kv/put", &late)?;
    browser.click("button", "Revoke…")?;
    browser.until_shown("3 keys will be deleted:").await?;
    look(browser, "lease-revoke")?;
    browser.click("button", "Revoke")?;
    browser.until_shown("There are no leases.").await?;
    ensure!(get(address, "/services/a")?.is_none(), "the lease's keys are gone");
    Ok(())
}

/// A Secret of Kubernetes is YAML, and its data is hidden until the user asks.
async fn a_secret(browser: &Browser, address: &str) -> Result<()> {
    let secret = b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Secret\x12\x15\
                   \x0a\x04\x0a\x02db\x12\x0d\x0a\x02pw\x12\x07hunter2";
    put(address, "/registry/secrets/db", secret)?;
    browser.eval("location.hash = '#/keys?k=/registry/secrets/db'")?;
    browser.until_shown("kind: Secret\nmetadata:\n  name: db\ndata:\n  pw: <hidden, mark").await?;
    let is_shown = browser.eval("document.body.textContent.includes('hunter2')")?;
    ensure!(is_shown == json!(false), "the secret is in the page");
    look(browser, "secret")?;
    browser.click("button", "Show the secret")?;
    browser.until_shown("pw: hunter2").await
}

/// `address` is that of another member than the page's.
async fn the_metrics(browser: &Browser, address: &str) -> Result<()> {
    browser.click("nav a", "Metrics")?;
    // A line for each member, and a time axis.
    let keys =
        "[...document.querySelectorAll('.chart')].find((e) => e.innerText.startsWith('Keys'))";
    browser
        .until(&format!(
            "{keys}?.querySelectorAll('.line[d^=M]').length === 3 && {keys}.querySelector('time')"
        ))
        .await?;
    wait::until("the busiest prefix", DEADLINE, || async {
        put(address, "/metrics/a/b", "x")?;
        let text = browser.eval("document.querySelector('.busiest').innerText")?;
        ensure!(text.to_string().contains("/metrics/a/"), "{text}");
        Ok(())
    })
    .await?;
    browser.eval("(document.querySelector('.all-metrics').open = true)")?;
    browser.eval(
        "(() => { const f = document.querySelector('[name=metric]'); f.value = 'etcd_server_has_leader'; \
         f.dispatchEvent(new Event('input')); return true; })()",
    )?;
    browser.until("document.querySelectorAll('.all-metrics tbody tr').length === 1").await?;
    look(browser, "metrics")
}

/// Checks the help, the theme and reduced motion.
async fn the_frame(browser: &Browser) -> Result<()> {
    browser.press("?")?;
    browser
        .until(
            "document.querySelector('dialog[open]')?.innerText.includes('next key, previous key')",
        )
        .await?;
    look(browser, "help")?;
    browser.click("button", "Close")?;
    let background = "getComputedStyle(document.documentElement).backgroundColor";
    let light = browser.eval(background)?;
    // The theme changes from the system's to light, then to dark. It survives a reload.
    browser.press("t")?;
    browser.press("t")?;
    let dark = browser.eval(background)?;
    ensure!(light != dark, "the theme changes: {light}");
    browser.reload()?;
    browser.until("document.querySelector('nav a')").await?;
    ensure!(browser.eval(background)? == dark, "the theme is kept");
    browser.press("t")?;
    ensure!(browser.eval("localStorage.length")? == json!(0), "nothing else is stored");
    Ok(())
}
