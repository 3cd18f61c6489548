//! The printed hints and the runbook take back a whole accident, and keep another client's writes.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use kvd_client::{Client, GetOptions, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, test_on_kvd_and_etcd};
use rustix::process::Signal;

use super::kvctl_incidents::runbook;
use super::kvctl_scripts::Shell;

type Pairs = BTreeMap<String, String>;

/// A cluster, and the pairs that it must contain after each undo.
struct Scene {
    shell: Shell,
    client: Client,
    expected: Pairs,
}

impl Scene {
    async fn start(program: Option<&Path>) -> Result<Scene> {
        let shell = Shell(Cluster::start_program(program, 1, &["--unsafe-no-fsync"]).await?);
        let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
        let keys = (0..400).map(|number| format!("web/{number}")).chain(["webmail".to_owned()]);
        let pairs = Vec::from_iter(keys.map(|key| (key.clone(), key)));
        for part in pairs.chunks(100) {
            let puts = part.iter().map(|(key, value)| Op::put(key, value, PutOptions::new()));
            client.txn(Txn::new().and_then(puts)).await?;
        }
        Ok(Scene { shell, client, expected: Pairs::from_iter(pairs) })
    }

    /// Runs `script` while another client writes new keys under `prefix`, and returns its output.
    async fn run_beside_writer(&mut self, script: &str, prefix: &str) -> Result<String> {
        let mut command = self.shell.command(script)?;
        let running = tokio::task::spawn_blocking(move || printed::succeed(&mut command));
        while !running.is_finished() {
            self.put(&format!("{prefix}other-{}", self.expected.len())).await?;
        }
        running.await?
    }

    async fn put(&mut self, key: &str) -> Result<()> {
        self.client.put(key, "theirs", PutOptions::new()).await?;
        self.expected.insert(key.to_owned(), "theirs".to_owned());
        Ok(())
    }

    /// Runs the command that an accident has printed.
    async fn take_back(&mut self, output: &str) -> Result<()> {
        self.run_beside_writer(&undo_in(output)?, "web/").await?;
        self.check().await
    }

    async fn check(&self) -> Result<()> {
        let mut expected = self.expected.clone();
        for kv in self.client.get("", GetOptions::new().prefix()).await?.kvs {
            let value = expected.remove(str::from_utf8(&kv.key)?);
            ensure!(value.as_ref().is_some_and(|it| kv.value == *it), "{kv:?} must be {value:?}");
        }
        ensure!(expected.is_empty(), "missing: {expected:?}");
        Ok(())
    }
}

fn undo_in(output: &str) -> Result<String> {
    let hint = output.lines().find(|line| line.starts_with("To take"));
    let (_, undo) = hint.and_then(|it| it.split_once(": ")).with_context(|| output.to_owned())?;
    Ok(format!("KVCTL_ENDPOINTS=unix:none {undo} --yes"))
}

fn newest_revision(deletions: &str) -> Result<&str> {
    deletions.split([' ', ':']).nth(1).with_context(|| deletions.to_owned())
}

test_on_kvd_and_etcd!(four_accidents_are_undone_beside_another_writer);
async fn four_accidents_are_undone_beside_another_writer(program: Option<&Path>) -> Result<()> {
    let mut scene = Scene::start(program).await?;
    let [history, revert, _, _] = runbook("Keys were deleted")?;
    scene.run_beside_writer("kvctl del --prefix web", "app/").await?;
    scene.put("web/1").await?;
    let deletions = scene.shell.expect(&format!("kvctl {history}"), 0, "401 keys deleted")?;
    let revert = revert.replace("42", newest_revision(&deletions)?);
    let output = scene.run_beside_writer(&format!("kvctl {revert}"), "web/").await?;
    ensure!(output.contains("leave out web/1:"), "{output}");
    scene.check().await?;

    let output = scene.run_beside_writer("kvctl mv web/ app/ --overwrite", "app/").await?;
    ensure!(output.contains("transactions"), "{output}");
    scene.put("app/2").await?;
    scene.take_back(&output).await?;

    let apply = "mkdir config; touch config/3 config/new; kvctl apply config --prefix=web --yes";
    let output = scene.run_beside_writer(apply, "web/").await?;
    scene.take_back(&output).await?;

    // Some keys exist, and some occur twice.
    let import = r#"{ seq 300 600; seq 390 410; } | awk '{ printf "{\"key\":\"web/%s\",\"value\":\"wrong %s\"}\n", $1, NR }' |
        kvctl import --overwrite"#;
    let output = scene.run_beside_writer(import, "web/").await?;
    scene.put("web/395").await?;
    scene.put("web/500").await?;
    scene.take_back(&output).await
}

#[tokio::test]
async fn an_import_that_fails_or_is_interleaved_is_taken_back() -> Result<()> {
    let mut scene = Scene::start(None).await?;
    let import =
        r#"printf '{"key":"%s","value":"wrong!"}\n' web/1 new | kvctl import --encoding=text"#;
    let output = scene.shell.expect(import, 1, "use --overwrite")?;
    scene.take_back(&output).await?;

    // A repeated key makes `import` wait for each write, which lets the other client in.
    let import = r#"seq 600 | sed 's/.*/{"key":"web\/1","value":"wrong &"}/' |
        TMPDIR=$PWD kvctl import --overwrite"#;
    // The scheduler decides how often it gets in, and thereby whether the list is long enough for a file.
    for _ in 0..10 {
        let output = scene.run_beside_writer(import, "web/").await?;
        scene.take_back(&output).await?;
        if output.contains("--undo=@") {
            return Ok(());
        }
    }
    bail!("the list of revisions was never saved to a file")
}

/// Returns a script that prints the keys from `web/FIRST` to `web/LAST` for `import`.
fn wrong_keys(first: u32, last: u32) -> String {
    format!(r#"seq {first} {last} | sed 's/.*/{{"key":"web\/&","value":"wrong &"}}/'"#)
}

#[tokio::test]
async fn the_undo_includes_the_writes_in_flight_beside_a_refused_one() -> Result<()> {
    let mut scene = Scene::start(None).await?;
    scene.shell.run(
        "kvctl user add root:pw; kvctl user add ann:pw; kvctl role add web; kvctl user grant-role ann web
         kvctl role grant-permission web readwrite web/ --prefix",
    )?;
    let refused = r#"echo '{"key":"webmail","value":"a b"}'"#;
    let import = format!(
        "kvctl auth enable; {{ {}; {refused}; {}; }} | kvctl import --user=ann:pw ||
         kvctl auth disable --user=root:pw",
        wrong_keys(400, 499),
        wrong_keys(500, 699)
    );
    let output = scene.shell.expect(&import, 0, "permission denied")?;
    scene.take_back(&output.replace(" --user=ann", "")).await
}

#[tokio::test]
async fn an_interrupted_import_prints_its_undo() -> Result<()> {
    let mut scene = Scene::start(None).await?;
    // These keys take much longer than the signal.
    let script = format!("{} >keys; exec kvctl import keys", wrong_keys(400, 50_400));
    let mut import = scene.shell.spawn(&script, "import")?;
    wait::until("a write", DEADLINE, || async {
        scene.shell.run("kvctl get web/400 --fail-if-missing")
    })
    .await?;
    import.signal(Signal::TERM)?;
    // A shell stops its script only if the command has died of the signal.
    assert_eq!(import.wait_exit(DEADLINE).await?.signal(), Some(Signal::TERM.as_raw()));
    scene.take_back(&import.log()).await
}

#[tokio::test]
async fn undoing_a_move_removes_the_copy_of_a_key_with_a_lease() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let output = shell.run("kvctl put app/a 1 --ttl=1h; kvctl mv app/ old/")?;
    shell.expect(&undo_in(&output)?, 0, "delete old/a\nrestore app/a, with lease")?;
    assert_eq!(shell.run("kvctl get '' --prefix")?, "app/a\n1\n");
    let output = shell.run("kvctl put lock 1 --ttl=1h; kvctl revert --undo=5 --with-leases -y")?;
    ensure!(output.contains("leave out lock: it is new"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_list_of_revisions_keeps_the_writes_between_them() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let shell = Shell(Cluster::start(1, &[&format!("--backup-to={url}")]).await?);
    shell.run("kvctl put a old; kvctl put b old")?;
    wait::until("a backup", DEADLINE, || async { shell.run("kvctl backup now") }).await?;
    let accident = "kvctl put a 4; kvctl put b theirs; kvctl put b 6; kvctl put c 7
        kvctl put d theirs; kvctl del a";
    shell.run(accident)?;
    shell.expect("kvctl revert --undo=4,99 --yes", 1, "future revision")?;
    shell.expect("echo 4 | kvctl revert --undo=@/dev/stdin", 1, "expected a regular file")?;
    shell.expect("kvctl revert --undo=7-6", 1, "older revision: 6-7")?;
    let plan = "delete c = 7\noverwrite b: 6 -> theirs\nrestore a = old\nUndoing revisions 4,6-7,9";
    let revert = "kvctl revert --undo=9,4,6-7,7";
    shell.expect(revert, 1, plan)?;
    shell.expect(&format!("kvctl compaction 4; {revert}"), 1, "--from-backup")?;
    shell.run("kvctl compaction now")?;
    let history = format!("kvctl history --deleted --from-backup={url}");
    let deletions = wait::until("the upload", DEADLINE, || async {
        shell.expect(&history, 0, "1 key deleted: a")
    })
    .await?;
    let hint = printed::command(&deletions, "kvctl revert")?.replace("REVISION", "4,6-7,9");
    shell.expect(&format!("{hint} --yes"), 0, plan)?;
    assert_eq!(shell.run("kvctl get a z --print-value-only")?, "old\ntheirs\ntheirs\n");
    Ok(())
}

#[tokio::test]
async fn a_thousands_separator_is_not_taken_for_a_list() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync"]).await?);
    shell.run(r#"seq 2200 | sed 's/.*/{"key":"a\/&","value":"a b"}/' | kvctl import"#)?;
    shell.expect("kvctl revert --undo=2,100 --yes", 128, "write 2100 for one revision")?;
    for list in ["2-2,100", "120,125"] {
        shell.expect(&format!("kvctl revert --undo={list} --yes"), 0, "reverted 2 keys")?;
    }
    Ok(())
}

#[tokio::test]
async fn a_command_with_a_prefix_says_what_it_has_not_examined() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--bcrypt-cost=4"]).await?);
    shell.run("kvctl put web/a 1; kvctl put webmail 1; kvctl del --prefix web")?;
    let deletions = shell.expect("kvctl history web/ --deleted", 0, "Only web/ was examined")?;
    shell.expect(printed::command(&deletions, "kvctl history")?, 0, "web/a, webmail")?;
    shell.expect("kvctl history www/ --deleted", 1, "Only www/ was examined")?;
    shell.expect("kvctl revert www/ --undo=4", 0, "Nothing under the prefix www/ has changed")?;
    let output = shell.expect("kvctl revert web/ --undo=4 --yes", 0, "Only the prefix web/")?;
    shell.expect(printed::command(&output, "kvctl diff")?, 0, "- webmail")?;
    let output = shell.expect("kvctl revert web/a --exact --undo=2,4", 0, "Only the given")?;
    shell.expect(printed::command(&output, "kvctl diff")?, 0, "")?;
    shell.expect("kvctl revert --undo 4 3 --strict", 8, "write --undo=4,3")?;
    let hint = printed::command(&deletions, "kvctl revert")?.replace("REVISION", "4") + " --yes";
    shell.expect(&hint, 0, "Already restored: 1 key.\nrestore webmail")?;

    shell.run(
        "kvctl del --prefix web; kvctl user add root:pw; kvctl user add ann:pw; kvctl role add web
         kvctl role grant-permission web readwrite web/ --prefix; kvctl user grant-role ann web
         kvctl auth enable",
    )?;
    for command in ["history --deleted", "revert --undo=7 --yes"] {
        shell.expect(&format!("kvctl {command} --user=ann:pw"), 1, "add a prefix")?;
    }
    let output = shell.run("kvctl revert web/ --undo=7 --yes --user=ann:pw 2>/dev/null")?;
    assert_eq!(output, "reverted 1 key\n");
    Ok(())
}

#[tokio::test]
async fn no_argument_is_ignored_without_a_warning() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("mkdir config; touch config/a; kvctl put app/a 1; kvctl put app/b 1")?;
    for (line, warning) in [
        ("revert app/ --undo 3 2 --yes", "write --undo=3,2"),
        ("revert app/ --undo=3 --undo 2 --yes", "Ignored: \"3\""),
        ("revert app/ --to=2 --to=3 -y", "--to is repeated"),
        ("-w json cp app/ copy/", "--write-out has no effect"),
        ("apply config --prefix=a --prefix=b --yes", "Ignored: \"a\""),
        ("import config --encoding=text", "--encoding has no effect on a directory"),
        ("quota set app/ --keys=5 --keys=9", "Ignored: \"5\""),
        ("quota delete app/ -w json", "--write-out has no effect"),
        ("profile add p --password=hush --password=hush2", "--password is repeated"),
        ("profile remove p --endpoints=a", "--endpoints has no effect"),
    ] {
        let output = shell.expect(&format!("kvctl {line} 2>&1 >/dev/null"), 0, warning)?;
        ensure!(!output.contains("hush"), "{output}");
    }
    let output = shell.run("kvctl revert --to=3 --to=3 -y --yes; kvctl get a --rev=2 --rev=3")?;
    ensure!(!output.contains("Warning"), "{output}");
    Ok(())
}
