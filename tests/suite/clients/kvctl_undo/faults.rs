//! Fixed cases for what the random test meets rarely or never.

use std::fs;
use std::io::Read as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, DeleteOptions, GetOptions, PutOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

use super::proxy::Proxy;
use super::random::printed_after;
use crate::kvctl_scripts::Shell;

/// Starts a member with 200 equal values in `old/`, which `mv` moves in two batches.
async fn start() -> Result<Shell> {
    let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync", "--bcrypt-cost=4"]).await?);
    shell.run(r#"seq -f '{"key":"old/%g","value":"v"}' 100 299 | kvctl import"#)?;
    Ok(shell)
}

fn undo_in(output: &str) -> Result<String> {
    Ok(format!("{} --yes", printed_after(output, "To take").with_context(|| output.to_owned())?))
}

fn keys(shell: &Shell, prefix: &str) -> Result<Vec<String>> {
    let output = shell.run(&format!("kvctl get --prefix {prefix} --keys-only"))?;
    Ok(output.split_whitespace().map(str::to_owned).collect())
}

#[tokio::test]
async fn a_move_that_is_interrupted_during_an_unanswered_deletion_prints_no_undo() -> Result<()> {
    let shell = start().await?;
    let mut proxy = Proxy::start(shell.0.members[0].channel().await?).await?;
    let script =
        format!("exec kvctl mv old/ new/ --command-timeout=60s --endpoints={}", proxy.address);
    let mut command = shell.spawn(&script, "mv")?;
    for _ in 0..2 {
        proxy.next_write().await?.forward().await;
    }
    let _answer = proxy.next_write().await?.forward_and_hold_answer().await;
    command.signal(Signal::TERM)?;
    assert_eq!(command.wait_exit(DEADLINE).await?.signal(), Some(Signal::TERM.as_raw()));
    let output = command.log();
    ensure!(
        !output.contains("revert") && output.contains("Confirmed revisions: 202-203"),
        "{output}"
    );
    for start in ["To finish", "To move back"] {
        let advice = printed_after(&output, start).context(start)?;
        shell.run(
            &advice.replace(&proxy.address.to_string(), &shell.0.members[0].client_address()),
        )?;
    }
    assert_eq!((keys(&shell, "old/")?.len(), keys(&shell, "new/")?.len()), (200, 0));
    Ok(())
}

#[tokio::test]
async fn the_first_undo_of_a_move_that_was_finished_later_keeps_the_copies() -> Result<()> {
    let shell = start().await?;
    let first =
        shell.expect("kvctl quota set new/ --keys=150; kvctl mv old/ new/", 1, "Do not compact")?;
    let second = shell.run("kvctl quota delete new/; kvctl mv old/ new/ --overwrite")?;
    for prefixes in ["old/ new/", "new/ old/"] {
        let undo = undo_in(&first)?.replace("old/ new/", prefixes);
        shell.expect(&undo, 0, "leave out new/100: it is the copy of old/100")?;
        assert_eq!(keys(&shell, "new/")?.len(), 200);
    }
    shell.run(&format!("{}; {}", undo_in(&second)?, undo_in(&first)?))?;
    assert_eq!((keys(&shell, "old/")?.len(), keys(&shell, "new/")?.len()), (200, 0));
    Ok(())
}

#[tokio::test]
async fn an_undo_keeps_only_the_copy_whose_source_it_skips() -> Result<()> {
    let shell = start().await?;
    let undo = undo_in(&shell.run("kvctl mv old/ new/; kvctl put old/150 theirs")?)?;
    shell.expect(&format!("{undo} --strict"), 8, "cannot undo new/150")?;
    for undo in [undo.replace("old/ new/", ""), undo] {
        shell.expect(&undo, 0, "leave out new/150: it is the copy of old/150")?;
        assert_eq!(keys(&shell, "new/")?, ["new/150"]);
    }
    let rename = "kvctl mv old/100 renamed; kvctl put old/100 theirs";
    let undo = undo_in(&shell.run(rename)?)?.replace("old/100 renamed", "").replace("--exact", "");
    shell.expect(&undo, 0, "leave out renamed: it is the copy of old/100")?;
    Ok(())
}

#[tokio::test]
async fn a_skipped_source_keeps_one_of_many_keys_with_its_value() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync"]).await?);
    shell.run(r#"seq -f '{"key":"old/%g/on","value":"v"}' 20 | kvctl import"#)?;
    shell.run("kvctl mv old/ new/; kvctl put old/7/on theirs; kvctl revert --undo=22 --yes")?;
    assert_eq!(keys(&shell, "new/")?, ["new/7/on"]);

    shell.run(r#"kvctl del old/8/on; seq -f '{"key":"spam/%g","value":"v"}' 20 | kvctl import"#)?;
    shell.run("kvctl put old/8/on theirs; kvctl revert --to=24 --until=45 --yes")?;
    assert_eq!(keys(&shell, "spam/")?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_kept_copy_keeps_the_copy_of_its_own_old_value() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("kvctl put live 1; kvctl put next 2; kvctl mv live last; kvctl mv next live")?;
    let undo = "kvctl put next theirs; kvctl revert --undo=4-5 --yes";
    shell.expect(undo, 0, "leave out last: it is the copy of live")?;
    assert_eq!(shell.run("kvctl get --prefix l")?, "last\n1\nlive\n2\n");
    Ok(())
}

#[tokio::test]
async fn a_split_revert_takes_back_a_chain_of_moves_from_its_end() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--max-txn-ops=3"]).await?);
    shell.run("for key in b c d; do kvctl put $key $key; done")?;
    shell.run("kvctl mv b a; kvctl mv c b; kvctl mv d c; kvctl revert --to=4 --yes")?;
    let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
    for revision in
        8..=client.get("a", GetOptions::new()).await?.header.context("a header")?.revision
    {
        let values = shell.run(&format!("kvctl get a z --print-value-only --rev={revision}"))?;
        ensure!(
            ['b', 'c', 'd'].iter().all(|value| values.contains(*value)),
            "{revision}: {values}"
        );
    }
    assert_eq!(shell.run("kvctl get a z")?, "b\nb\nc\nc\nd\nd\n");
    ensure!(shell.run("kvctl get a z --rev=8")? != shell.run("kvctl get a z")?, "it was not split");
    Ok(())
}

#[tokio::test]
async fn a_session_that_changes_locks_has_not_moved_a_key() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let lease = super::grant(&shell.0.members[0])?;
    let lease = lease.trim_start_matches('0');
    shell.run(&format!(
        "kvctl put a/{lease} '' --lease={lease}; kvctl del a/{lease}; kvctl put b/{lease} '' --lease={lease}"
    ))?;
    shell.expect("kvctl revert a/ b/ --undo=3-4 --with-leases --yes", 0, "leave out b/")?;
    assert_eq!(keys(&shell, "b/")?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn the_alternative_to_a_strict_undo_keeps_its_flags() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run(
        "kvctl put a/1 v --ttl=1h; kvctl put a/2 v; kvctl del --prefix a/; kvctl put a/2 theirs",
    )?;
    let output = shell.expect("kvctl revert a/ --undo=4 --with-leases --strict", 8, "")?;
    let rest = printed_after(&output, "  To leave").context("no alternative")?;
    shell.expect(&format!("{} --yes", rest.trim_matches('`')), 0, "reverted 1 key")?;
    Ok(())
}

#[tokio::test]
async fn a_closed_standard_error_never_passes_for_success() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run(
        r#"mkfifo pipe; kvctl put a old; echo '{"key":"a","value":"new"} {"key":"b","value":"v","ttl":5}' >keys"#,
    )?;
    for (line, code, value) in [
        ("kvctl import keys", 1, "old\n"),
        ("kvctl import keys --overwrite", 0, "new\n"),
        ("KVCTL_TYPO=1 kvctl put a newer", 0, "newer\n"),
        // These two write nothing unless they can show their plan.
        ("kvctl revert --to=2 --yes", 6, "newer\n"),
        (r#"echo '{"key":"a","value":"v"}' >keys; kvctl apply keys --yes"#, 6, "newer\n"),
    ] {
        // Descriptor 4 is a pipe whose only reader has gone.
        shell.expect(&format!("exec 3<>pipe 4>pipe 3<&-; {line} 2>&4"), code, "")?;
        assert_eq!(shell.run("kvctl get a --print-value-only")?, value, "{line}");
    }
    // The password prompt goes to standard output.
    shell.expect(
        "exec 3<>pipe 4>pipe 3<&-; echo pw | kvctl put a newest --user=root >&4",
        6,
        "",
    )?;
    Ok(())
}

#[tokio::test]
async fn an_undo_without_room_deletes_a_flood_but_no_copy() -> Result<()> {
    let shell = start().await?;
    let undo = undo_in(&shell.run("kvctl mv old/ new/")?)?;
    shell.run(r#"seq -f '{"key":"spam/%g","value":"spam"}' 200 | kvctl import; kvctl quota set old/ --keys=1"#)?;
    for undo in [&undo, "kvctl revert --to=201 --yes"] {
        ensure!(!shell.expect(undo, 1, "kvctl quota set")?.contains("compaction"));
        assert_eq!(keys(&shell, "new/")?.len(), 200);
    }
    assert_eq!(keys(&shell, "spam/")?.len(), 0);
    Ok(())
}

#[tokio::test]
async fn a_revert_needs_no_room_for_both_keys_with_a_value() -> Result<()> {
    let shell = start().await?;
    shell.run("kvctl mv old/ old-copy/; kvctl quota set old --keys=250")?;
    shell.expect("kvctl revert old --to=201 --yes", 0, "reverted 400 keys")?;
    assert_eq!((keys(&shell, "old/")?.len(), keys(&shell, "old")?.len()), (200, 200));
    Ok(())
}

#[tokio::test]
async fn a_split_revert_keeps_each_source_with_its_copy() -> Result<()> {
    // One more change shifts the end of each transaction.
    let shell = start().await?;
    shell.run("kvctl put old-flag 1; kvctl mv old/ old-copy/; kvctl put old-flag 2")?;
    shell.run("kvctl quota set old --keys=201")?;
    shell.expect("kvctl revert old --to=202 --yes", 0, "reverted 401 keys")?;

    // Each of these values fills a transaction.
    for (bytes, flags) in [(600_000, &[][..]), (60_000, &["--max-request-bytes=100000"])] {
        let shell = Shell(Cluster::start(1, flags).await?);
        shell.run(&format!(
            "for key in 1 2 3 4; do yes $key | head -c {bytes} | kvctl put big/$key; done"
        ))?;
        shell.run("for key in 1 2 3 4; do kvctl mv big/$key big-copy/$key; done")?;
        shell.run("kvctl quota set big --keys=4")?;
        shell.expect("kvctl revert big --to=5 --yes", 0, "reverted 8 keys")?;
    }
    Ok(())
}

#[tokio::test]
async fn a_key_that_only_looks_like_a_copy_can_be_reverted_alone() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run(
        r"kvctl put app/new-ui true; kvctl put app/maintenance false
        printf '\nput app/maintenance true\ndel app/new-ui\n\n\n' | kvctl txn; kvctl put app/new-ui beta",
    )?;
    shell.expect("kvctl revert --undo=4 --yes", 0, "revert it alone")?;
    shell.expect("kvctl revert app/maintenance --undo=4 --yes", 0, "reverted 1 key")?;
    Ok(())
}

#[tokio::test]
async fn an_overwritten_key_is_a_copy_only_if_a_move_can_have_written_it() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync"]).await?);
    let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
    let revision = async || -> Result<i64> {
        Ok(client.get("a", GetOptions::new()).await?.header.context("a header")?.revision)
    };
    let functions = r#"fill() { seq -f "{\"key\":\"$1/%g\",\"value\":\"$2\"}" $n | kvctl import --overwrite; }
        txn() { printf '\n%s\n%s\n%s\n\n\n' "$@" | kvctl txn; }"#;
    for (count, accident, is_move) in [
        (130, "kvctl del --prefix count/; fill limit 0", false),
        (2, "fill limit 0; kvctl del --prefix count/", false),
        (130, "fill limit 0; kvctl del --prefix count/", false),
        (2, "txn 'del --prefix count/' 'put limit/1 0' 'put limit/2 0'", false),
        (2, "kvctl mv count/ limit/ --overwrite", true),
        (130, "kvctl mv count/ limit/ --overwrite", true),
    ] {
        let run = |script: &str| shell.run(&format!("n={count}; {functions}; {script}"));
        for is_rewind in [true, false] {
            run(
                "kvctl del --prefix count/; kvctl del --prefix limit/; fill count 0; fill limit 100",
            )?;
            let good = revision().await?;
            run(accident)?;
            let bad = revision().await?;
            let period = if is_rewind {
                format!("--to={good} --until={bad}")
            } else {
                format!("--undo={}-{bad}", good + 1)
            };
            run(&format!("fill count 7; kvctl revert {period} --yes"))?;
            let limits = shell.run("kvctl get limit/ --prefix --print-value-only")?;
            let expected = if is_move { "0\n" } else { "100\n" };
            assert_eq!(limits, expected.repeat(count), "{accident}, {period}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_overwritten_copy_stays_if_the_undo_sees_only_part_of_its_move() -> Result<()> {
    let many = r#"seq -f '{"key":"app/a/%g","value":"v"}' 130 | kvctl import"#;
    let large = "for key in 1 2 3; do yes $key | head -c 200000 | kvctl put app/a/$key; done";
    for (accident, scope) in [
        ("kvctl mv app/a/z app/b/z --overwrite".to_owned(), "app/ app/a/"),
        (format!("{many}; kvctl mv app/a/ app/b/ --overwrite"), "--exact app/a/z app/b/z c"),
        (format!("{many}; kvctl mv app/a/ app/b/ --overwrite"), "app/a/z --range-end=b"),
        (format!("{large}; kvctl mv app/a/ app/b/ --overwrite"), "app/"),
    ] {
        let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync"]).await?);
        shell.run(&format!("kvctl put app/a/z moved; kvctl put app/b/z old; {accident}"))?;
        let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
        let end = client.get("a", GetOptions::new()).await?.header.context("a header")?.revision;
        shell.run(&format!("kvctl put app/a/z new; kvctl revert {scope} --undo=4-{end} --yes"))?;
        assert_eq!(shell.run("kvctl get app/b/z --print-value-only")?, "moved\n", "{scope}");
    }
    Ok(())
}

#[tokio::test]
async fn a_flood_with_other_shares_of_the_deleted_values_makes_room_for_them() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync"]).await?);
    let fill = r#"fill() { seq -f "{\"key\":\"app/$1/%g\",\"value\":\"$2\"}" $3 | kvctl import; }"#;
    shell.run(&format!("{fill}; fill on true 100; fill off false 100"))?;
    let before = shell.run("kvctl get app/ --prefix")?;
    let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
    let good = client.get("a", GetOptions::new()).await?.header.context("a header")?.revision;
    shell.run("kvctl quota set app/ --keys=200; kvctl del app/ --prefix")?;
    shell.run(&format!("{fill}; fill x true 110; fill y false 90"))?;
    shell.run(&format!("kvctl revert app/ --to={good} --yes"))?;
    assert_eq!(shell.run("kvctl get app/ --prefix")?, before);
    Ok(())
}

#[tokio::test]
async fn a_flood_with_the_value_of_a_deleted_key_makes_room_for_it() -> Result<()> {
    let shell = start().await?;
    let before = shell.run("kvctl put old/replicas 1 >/dev/null; kvctl get old --prefix")?;
    shell.run(
        r#"kvctl quota set old --keys=300; kvctl del old/ --prefix; kvctl put old-copy/replicas 1
        seq -f '{"key":"old-flood/%g","value":"1"}' 299 | kvctl import"#,
    )?;
    // Without room for the source, the key whose name matches stays.
    shell.expect("kvctl quota set old/ --keys=1; kvctl revert old --to=202 --yes", 1, "quota")?;
    let rest = keys(&shell, "old-")?;
    ensure!(rest.len() <= 100 && rest[0] == "old-copy/replicas", "{rest:?}");
    shell.run("kvctl quota delete old/; kvctl revert old --to=202 --yes")?;
    assert_eq!(shell.run("kvctl get old --prefix")?, before);
    Ok(())
}

#[tokio::test]
async fn only_the_flag_that_a_copy_prints_deletes_a_new_key_with_a_lease() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("kvctl put a/new 1 --ttl=1h; kvctl put a/mode on --ttl=1h; kvctl put b/mode on")?;
    let before = shell.run("kvctl export b/ 2>/dev/null")?;
    let undo = undo_in(&shell.run("kvctl cp a/ b/ --overwrite")?)?;
    shell.expect("kvctl diff b/ --from=4", 0, "1 key added, 0 removed, 0 changed")?;
    shell.expect(&undo.replace(" --delete-leased", ""), 0, "leave out b/new: it is new")?;
    shell.expect(&undo, 0, "Already restored: 1 key.\ndelete b/new")?;
    assert_eq!(shell.run("kvctl export b/ 2>/dev/null")?, before);

    // This lock has passed to another holder.
    let revert = "kvctl put a/new 1 --ttl=1h; kvctl revert a/ --to=4 --with-leases --yes";
    shell.expect(revert, 0, "leave out a/new: it has passed to another lease")?;
    // 0.10.0 printed no other flag for a move.
    let undo = undo_in(&shell.run("kvctl mv a/ c/")?)?;
    shell.expect(&undo.replace(" --delete-leased", ""), 0, "reverted 4 keys")?;
    Ok(())
}

#[tokio::test]
async fn a_tenant_may_run_the_undo_of_an_interrupted_import() -> Result<()> {
    let shell = start().await?;
    shell.run(
        "kvctl user add root:pw; kvctl user add ann:pw; kvctl role add ann; kvctl user grant-role ann ann
         for name in cart web; do kvctl role grant-permission ann readwrite $name/ --prefix; done
         kvctl auth enable",
    )?;
    let mut proxy = Proxy::start(shell.0.members[0].channel().await?).await?;
    // The second write of a key waits until all others are confirmed.
    let script = format!(
        r#"printf '{{"key":"%s","value":"a b"}}\n' cart/a web/a web/a >keys
        exec kvctl import keys --user=ann:pw --command-timeout=60s --endpoints={}"#,
        proxy.address
    );
    let mut import = shell.spawn(&script, "import")?;
    for _ in 0..2 {
        proxy.next_write().await?.forward().await;
    }
    let _write = proxy.next_write().await?;
    import.signal(Signal::TERM)?;
    import.wait_exit(DEADLINE).await?;
    let undo = undo_in(&import.log())?
        .replace(&proxy.address.to_string(), &shell.0.members[0].client_address());
    shell.expect(&format!("{undo} --user=ann:pw"), 0, "reverted 2 keys")?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn an_interrupted_move_fails_as_the_first_process_of_a_container() -> Result<()> {
    let shell = start().await?;
    let mut proxy = Proxy::start(shell.0.members[0].channel().await?).await?;
    // `unshare` ignores the signal to its group, and passes on the exit code of its child.
    let script = format!(
        "exec unshare --map-root-user --pid --fork kvctl mv old/ new/ --command-timeout=60s --endpoints={}",
        proxy.address
    );
    let mut command = shell.spawn(&script, "mv")?;
    let _write = proxy.next_write().await?;
    command.signal(Signal::TERM)?;
    assert_eq!(command.wait_exit(DEADLINE).await?.code(), Some(128 + Signal::TERM.as_raw()));
    Ok(())
}

#[tokio::test]
async fn a_file_of_revisions_may_be_saved_by_any_editor() -> Result<()> {
    let shell = start().await?;
    fs::write(shell.0.folder().join("list"), "\u{feff}2\r\n3 4, 6-7,\r\n\r\n")?;
    shell.expect("kvctl revert --undo=@list --yes", 0, "Undoing revisions 2-4,6-7 deletes 5")?;
    shell.expect(": >list; kvctl revert --undo=@list --yes", 1, "the file lists no revisions")?;
    Ok(())
}

#[tokio::test]
async fn a_history_of_deletions_does_not_hold_the_values_between_them() -> Result<()> {
    const ROUNDS: usize = 100;
    const PUTS_PER_ROUND: usize = 10;
    const VALUE_BYTES: usize = 100_000;
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let shell =
        Shell(Cluster::start(1, &["--unsafe-no-fsync", &format!("--backup-to={url}")]).await?);
    let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
    wait::until("a backup", DEADLINE, || async { shell.run("kvctl backup now") }).await?;
    for round in 0..ROUNDS {
        let key = format!("app/{round:02000}");
        for _ in 0..PUTS_PER_ROUND {
            client.put(&key, vec![0; VALUE_BYTES], PutOptions::new()).await?;
        }
        client.delete(&key, DeleteOptions::new()).await?;
    }
    let from_backup = format!("--from-backup={url}");
    wait::until("the upload", DEADLINE, || async {
        shell.expect(&format!("kvctl history --deleted {from_backup}"), 0, "revision 1101")
    })
    .await?;
    let mut peaks = Vec::new();
    for source in ["--limit=0", "app/", &from_backup] {
        let kvctl = Kvctl::patient(&shell.0.members[0]);
        let mut command = kvctl.command(&["history", "--deleted", "-w=json", source])?;
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        // The long keys fill the pipe, so the process stays alive while its memory is read.
        process.stdout.as_mut().context("a pipe")?.read_exact(&mut [0])?;
        let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
        ensure!(process.wait_with_output()?.status.success());
        let peak = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next());
        peaks.push(peak.context("no peak")?.parse::<usize>()? << 10);
    }
    println!("peaks in bytes: {peaks:?}");
    ensure!(peaks.iter().all(|peak| *peak < ROUNDS * PUTS_PER_ROUND * VALUE_BYTES));
    Ok(())
}
