//! The undo that `apply` prints takes back exactly that change, or nothing.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use kvd_client::{Client, DeleteOptions, GetOptions, PutOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::{printed, test_on_kvd_and_etcd};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{APPLY, Shell, undo_in};

const KEYS: [&str; 6] = ["it's/a", "it's/a b", "it's/db/$HOME", "it's/db/ä", "it's/db/ö", "other"];
const VALUES: [Option<&str>; 4] = [None, Some(""), Some("hush-1"), Some("hush-2")];

/// The value of each of `KEYS`.
type Model = [Option<&'static str>; KEYS.len()];

#[tokio::test]
async fn random_undos_beside_another_writer_match_a_model() -> Result<()> {
    let seed = kvd_base::seed::seed();
    let mut random = StdRng::seed_from_u64(seed);
    let shell = Shell(Cluster::start(1, &[]).await?);
    let client = Client::builder(shell.0.client_urls()).build()?;
    let mut model = Model::default();
    let mut undos = Vec::new();
    let mut outcomes = BTreeSet::new();
    while undos.len() < 20 || outcomes.len() < 3 {
        let before = model;
        let output = apply_at_random(&shell, &mut model, &mut random)?;
        if model == before {
            continue;
        }
        undos.push((undo_in(&output)?, before, model));
        for index in [undos.len() - 1, undos.len() - 1, random.random_range(0..undos.len())] {
            let key = random.random_range(0..KEYS.len());
            model[key] = VALUES[random.random_range(0..VALUES.len())];
            match model[key] {
                Some(value) => drop(client.put(KEYS[key], value, PutOptions::new()).await?),
                None => drop(client.delete(KEYS[key], DeleteOptions::new()).await?),
            }
            let revision = shell.0.members[0].put("zz", "").await?;
            let (undo, before, after) = &undos[index];
            let old_model = model;
            let code = undo_in_model(&mut model, before, after);
            let output = shell.expect(&format!("KVCTL_ENDPOINTS=unix:none {undo}"), code, "")?;
            ensure!(!output.contains("hush"), "{output}");
            let response = client.get("a", GetOptions::new().range("z")).await?;
            let pairs = response.kvs.iter().map(|kv| (&kv.key[..], &kv.value[..]));
            let expected = KEYS
                .iter()
                .zip(model)
                .filter_map(|(key, value)| Some((key.as_bytes(), value?.as_bytes())));
            ensure!(pairs.eq(expected), "seed {seed}: {undo}: {model:?}: {response:?}");
            let writes = i64::from(model != old_model);
            assert_eq!(response.header.unwrap_or_default().revision, revision + writes);
            outcomes.insert((code, writes));
        }
    }
    Ok(())
}

fn apply_at_random(shell: &Shell, model: &mut Model, random: &mut StdRng) -> Result<String> {
    shell.run("rm -rf config; mkdir -p \"config/it's/db\"")?;
    let prunes = random.random_bool(0.5);
    for (index, key) in KEYS[..KEYS.len() - 1].iter().enumerate() {
        // The source must not be empty.
        let value = VALUES[random.random_range(usize::from(index == 0)..VALUES.len())];
        if let Some(value) = value {
            fs::write(shell.0.folder().join("config").join(key), value)?;
        }
        if prunes || value.is_some() {
            model[index] = value;
        }
    }
    let source = if prunes { r"config/it\'s --prefix=it\'s --prune" } else { "config" };
    shell.run(&format!("kvctl apply {source} --yes"))
}

/// Returns the exit code.
fn undo_in_model(model: &mut Model, before: &Model, after: &Model) -> i32 {
    let keys = (0..KEYS.len()).filter(|key| before[*key] != after[*key]);
    if keys.clone().any(|key| ![before[key], after[key]].contains(&model[key])) {
        return 8;
    }
    keys.for_each(|key| model[key] = before[key]);
    0
}

#[tokio::test]
#[ignore = "needs script"]
async fn the_undo_names_its_cluster_and_its_alternative_but_no_secret() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let output = shell.run(&format!(
        "mkdir config; printf hush | tee config/a >config/b
         kvctl profile add test --endpoints=http://root:hush@{}; unset KVCTL_ENDPOINTS
         script -qec '{APPLY} --dry-run --show-values=false; {APPLY} --yes' /dev/null",
        shell.0.members[0].client_address()
    ))?;
    ensure!(!output.contains("hush") && output.contains("--profile=test"), "{output}");
    let undo = undo_in(&output)?;
    shell.run(
        "kvctl put other 1; kvctl profile add prod --endpoints=unix:none; kvctl profile use prod",
    )?;
    shell.expect(&format!("{undo} --undo=3"), 8, "nothing has changed at revision 3")?;
    shell.expect(&format!("{undo} --undo=99"), 8, "check the cluster")?;
    shell.expect(&format!("kvctl put shop/a hush --ttl=1h; {undo}"), 8, "cannot undo shop/a")?;
    let refusal =
        shell.expect(&format!("kvctl put shop/a 3; {undo}"), 8, "revision 5 has changed it")?;
    let alternative = printed::command(&refusal, "kvctl revert")?;
    ensure!(!shell.run(&format!("KVCTL_DISCOVERY_SRV=.. {alternative} --yes"))?.contains("hush"));
    shell.expect(&format!("KVCTL_DISCOVERY_SRV=.. {undo}"), 0, "Already restored: 2 keys")?;
    Ok(())
}

#[tokio::test]
async fn the_value_of_a_switch_is_not_taken_for_a_prefix() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("kvctl put false hush")?;
    for flag in ["--yes", "--show-values"] {
        let revert = format!("kvctl revert fa --undo=2 {flag} false");
        shell.expect(&revert, 128, &format!("write {flag}=false"))?;
    }
    shell.expect("kvctl revert other false --undo=2 --yes", 0, "reverted 1 key")?;
    Ok(())
}

test_on_kvd_and_etcd!(a_tenant_with_two_prefixes_can_undo_or_is_told_that_it_cannot);
async fn a_tenant_with_two_prefixes_can_undo_or_is_told_that_it_cannot(
    program: Option<&Path>,
) -> Result<()> {
    let shell = Shell(Cluster::start_program(program, 1, &["--bcrypt-cost=4"]).await?);
    shell.run(
        "mkdir -p apps/cart apps/web; touch apps/cart/a apps/cart/b apps/web/a
         kvctl user add root:pw; kvctl user add team:pw; kvctl role add team; kvctl user grant-role team team
         for keys in 'apps/cart/ --prefix' 'apps/web/ --prefix' apps/one; do
           kvctl role grant-permission team readwrite $keys
         done; kvctl auth enable",
    )?;
    let apply = "kvctl apply apps --prefix=apps --yes --user=team:pw";
    let output = shell.expect(apply, 0, "revert apps/cart/ apps/web/ --undo=2")?;
    shell.expect(&format!("{} --user=team:pw", undo_in(&output)?), 0, "reverted 3 keys")?;
    let output = shell.expect(&format!("touch apps/one; {apply}"), 0, "--exact")?;
    shell.expect(&format!("{} --user=team:pw", undo_in(&output)?), 0, "reverted 4 keys")?;
    shell.run(
        "touch 'apps/\x01'; kvctl role grant-permission team readwrite 'apps/\x01' --user=root:pw",
    )?;
    let output = shell.expect(apply, 0, "you cannot undo")?;
    shell.expect(&format!("{} --user=root:pw", undo_in(&output)?), 0, "reverted 5 keys")?;
    Ok(())
}
