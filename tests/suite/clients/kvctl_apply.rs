//! `kvctl apply` writes one revision or nothing.

mod files;
mod undo;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use serde_json::Value;

use super::kvctl_scripts::Shell;

const APPLY: &str = "kvctl apply config --prefix=shop --prune";

fn undo_in(output: &str) -> Result<String> {
    let (_, undo) = output.trim().split_once("take it back: ").context("the undo")?;
    Ok(format!("{undo} --yes"))
}

test_on_kvd_and_etcd!(a_tenant_applies_a_config_map_and_takes_it_back);
async fn a_tenant_applies_a_config_map_and_takes_it_back(program: Option<&Path>) -> Result<()> {
    let shell = Shell(Cluster::start_program(program, 1, &["--bcrypt-cost=4"]).await?);
    let before = shell.run(
        r"mkdir -p config/..1/db config/.git; ln -s ..1 config/..data; ln -s ..data/db ..data/empty config
          printf 'secret\r\n' >config/db/password; touch config/..1/empty config/.git/HEAD
          for key in shop/db/password shop/old shop/a/.state shopping/a 'shop/lock --ttl=1h'; do
            kvctl put $key 1
          done >/dev/null
          { kvctl user add root:pw; kvctl user add shop:pw; kvctl role add shop
            kvctl user grant-role shop shop
            kvctl role grant-permission shop readwrite shop/ --prefix; kvctl auth enable; } >/dev/null
          kvctl --user=shop:pw export shop/ >shop.jsonl 2>/dev/null
          kvctl --user=root:pw get --prefix shop",
    )?;
    let apply = format!("{APPLY} --user=shop:pw");
    let all = "kvctl --user=root:pw get --prefix shop";
    assert_eq!(
        shell.expect(&format!("{apply} --dry-run --exit-code"), 9, "")?,
        "delete shop/old\noverwrite shop/db/password\ncreate shop/empty\nleave out shop/lock: it has a lease\n\
         The plan deletes 1 key, overwrites 1 and creates 1. It skips 1 key with a lease.\n\
         dry run: 3 keys would change\n"
    );
    shell.expect(&format!("{apply} --dry-run --show-values"), 0, "secret")?;
    shell.expect(&apply, 1, "add --yes")?;
    let text = shell.expect(&format!("{apply} --yes"), 0, "changed 3 keys in revision 7\n")?;
    assert_eq!(
        shell.run(all)?,
        "shop/a/.state\n1\nshop/db/password\nsecret\r\n\nshop/empty\n\nshop/lock\n1\nshopping/a\n1\n"
    );
    shell.expect(&format!("{apply} --yes; {apply} --dry-run --exit-code"), 0, "no changes")?;
    shell.run(&format!("{} --user=shop:pw", undo_in(&text)?))?;
    assert_eq!(shell.run(all)?, before);
    shell.run(&format!("{apply} --yes"))?;
    shell.expect("kvctl apply shop.jsonl --yes --user=shop:pw", 0, "revert shop/ --undo=10")?;
    shell.run("kvctl apply shop.jsonl --prefix=shop/ --prune --yes --user=shop:pw")?;
    assert_eq!(shell.run(all)?, before);
    // The prefix is wider than the tenant's rights.
    let text = shell.run(
        "kvctl --user=root:pw role grant-permission shop readwrite apps/shop/ --prefix
         mkdir -p apps/shop; touch apps/shop/a apps/shop/b; kvctl apply apps --prefix=apps --yes --user=shop:pw",
    )?;
    shell.expect(&format!("{} --user=shop:pw", undo_in(&text)?), 0, "reverted 2 keys")?;
    Ok(())
}

test_on_kvd_and_etcd!(the_undo_is_one_revision_in_the_same_cluster);
async fn the_undo_is_one_revision_in_the_same_cluster(program: Option<&Path>) -> Result<()> {
    let shell = Shell(Cluster::start_program(program, 1, &[]).await?);
    shell.run("kvctl profile add other --endpoints=unix://$PWD/none; mkdir config; cd config; touch $(seq 128)")?;
    let flags = "--profile=other --endpoints=$KVCTL_ENDPOINTS --insecure-discovery=false";
    let text = shell.run(&format!("{APPLY} --yes {flags}"))?;
    ensure!(text.contains("--insecure-discovery=false"), "{text}");
    shell.expect(&format!("unset KVCTL_ENDPOINTS; {}", undo_in(&text)?), 0, "reverted 128 keys")?;
    shell.expect(&format!("{APPLY} --yes"), 0, "in revision 4\n")?;
    // A revert beyond the server's limit is split.
    shell.expect("kvctl put shop/more 1; kvctl revert --to=1 --yes", 0, "reverted 129 keys")?;
    assert_eq!(shell.run("kvctl get --prefix shop/")?, "");
    Ok(())
}

test_on_kvd_and_etcd!(a_refused_change_writes_nothing);
async fn a_refused_change_writes_nothing(program: Option<&Path>) -> Result<()> {
    let shell = Shell(Cluster::start_program(program, 1, &["--max-txn-ops=5"]).await?);
    shell.run("kvctl put shop/lock 1 --ttl=1h; kvctl put shopping/a 1; kvctl export >all.jsonl")?;
    for (files, code, error) in [
        ("mv a .a", 3, "yields no keys"),
        ("ln -s missing b", 3, "No such file"),
        ("ln -s ../all.jsonl b", 3, "out of the directory"),
        ("ln -s . b", 3, "loop"),
        ("mkfifo b", 3, "not a regular file"),
        ("touch lock", 1, "shop/lock has the lease"),
        ("touch $(seq 20)", 1, "the limit for one transaction is 5"),
        ("head -c 1700000 /dev/zero >b", 1, "--max-request-bytes"),
        ("head -c 3000000 /dev/zero >b", 1, "--max-request-bytes"),
    ] {
        shell.run(&format!("rm -rf config; mkdir config; cd config; touch a; {files}"))?;
        shell.expect(&format!("{APPLY} --yes"), code, error)?;
    }
    shell.expect(
        &format!("{APPLY} --yes --max-request-bytes=9MB"),
        1,
        "Raise --max-request-bytes",
    )?;
    shell.expect("kvctl apply config --prefix= --prune --yes", 128, "not empty")?;
    shell.expect("kvctl apply all.jsonl --prefix=shop --yes", 3, "shopping/a is outside")?;
    shell.run(&format!("rm config/b; (cd config; touch 1 2 3 4); {APPLY} --yes"))?;
    shell.expect(&format!("touch config/5; {APPLY} --yes"), 0, "changed 1 key in revision 5\n")?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs script"]
async fn a_change_during_the_question_prevents_the_write() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("mkdir config; printf new | tee config/a config/b; mkfifo answer")?;
    let mut apply =
        shell.spawn(&format!("cat answer | script -qefc '{APPLY}' /dev/null"), "apply")?;
    apply.wait_log("Change 2 keys?", DEADLINE).await?;
    shell.run("kvctl put shop/b other; echo y >answer")?;
    assert_eq!(apply.wait_exit(DEADLINE).await?.code(), Some(8));
    ensure!(apply.log().contains("create shop/a = new"), "{}", apply.log());
    assert_eq!(shell.run("kvctl get --prefix shop/")?, "shop/b\nother\n");
    Ok(())
}

#[tokio::test]
async fn a_watcher_sees_no_half_although_kvctl_or_the_leader_is_killed() -> Result<()> {
    const KEYS: usize = 128;
    let mut shell = Shell(Cluster::start(3, &[]).await?);
    shell.0.move_leader(1).await?;
    let mut watch =
        shell.spawn("kvctl watch --prefix shop/ --rev=1 -w json 2>/dev/null", "watch")?;
    for round in 0..4 {
        shell.run(&format!("mkdir -p config; cd config; echo {round} | tee $(seq {KEYS})"))?;
        let mut apply = shell.spawn(&format!("{APPLY} --yes; exec sleep 600"), "apply")?;
        apply.wait_log("The plan", DEADLINE).await?;
        // This varies the moment of the kill.
        tokio::time::sleep(std::time::Duration::from_millis(5 * round)).await;
        if round < 3 {
            apply.signal(Signal::KILL)?;
        } else {
            shell.0.members[1].kill()?;
            wait::until("a rerun", DEADLINE, || async { shell.run(&format!("{APPLY} --yes")) })
                .await?;
        }
    }
    watch.wait_log("\"Mwo=\"}}],", DEADLINE).await?;
    watch.wait_log("}\n", DEADLINE).await?;
    for line in watch.log().split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let response: Value = serde_json::from_str(line)?;
        let events = response["Events"].as_array().context("events")?;
        for revision in events.chunk_by(|a, b| a["kv"]["mod_revision"] == b["kv"]["mod_revision"]) {
            let values = BTreeSet::from_iter(revision.iter().map(|it| it["kv"]["value"].as_str()));
            assert_eq!((revision.len(), values.len()), (KEYS, 1));
        }
    }
    Ok(())
}
