//! Files that are incomplete, broken or too large.

use std::fs;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;

use super::{APPLY, Shell};

#[tokio::test]
async fn an_empty_folder_is_pruned_unless_it_is_a_submodule() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run(
        r#"mkdir -p 'config/d#b' config/old; touch config/a; kvctl put 'shop/d#b/a' 1; kvctl put shop/old/a 1
           printf '[submodule "old"]\r\n\tpath = "config/d#b" ; note\r\n' >.gitmodules"#,
    )?;
    shell.expect(&format!("{APPLY} --yes"), 3, "git submodule update")?;
    shell.expect(&format!("{APPLY}=false --yes"), 0, "changed 1 key in revision 4")?;
    shell.expect(&format!("touch 'config/d#b/a'; {APPLY} --yes"), 0, "delete shop/old/a")?;
    Ok(())
}

#[tokio::test]
async fn the_advised_import_writes_the_keys_that_apply_would() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--max-txn-ops=5"]).await?);
    shell.run(
        "kvctl put shop/a/1 old; mkdir -p config/a; cd config/a; echo new | tee .hidden $(seq 9)",
    )?;
    let refusal = shell.expect(&format!("{APPLY}=false --yes"), 1, "9 keys would change")?;
    shell.expect(printed::command(&refusal, "kvctl import")?, 0, "8 written, 1 replaced")?;
    shell.expect(APPLY, 0, "no changes")?;
    Ok(())
}

#[tokio::test]
async fn an_import_names_the_key_that_is_too_large() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    // The server refuses the first size, and kvctl the second.
    for size in ["1700K", "3M"] {
        let script = format!("mkdir -p config; truncate -s {size} config/big; kvctl import config");
        shell.expect(&script, 1, "The key big has a value of")?;
    }
    Ok(())
}

#[tokio::test]
async fn the_plan_warns_of_likely_mistakes_without_values() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let plan = shell.run(
        r"kvctl put /json {}; kvctl put /yaml 'a: 1'; kvctl put /good 'a: 1'; kvctl put /lock 1 --ttl=1h
          mkdir config; cd config; printf {hush >json; printf 'hush: 1\nhush: 2' >yaml; printf 1 >lock
          printf 'a: !Ref b\n---\nc: 1' >good; kvctl apply . --prefix=/ --prune --dry-run",
    )?;
    for warning in
        ["invalid JSON at line 1", "invalid YAML", "/lock is unchanged", "every key under /"]
    {
        ensure!(plan.contains(warning), "{plan}");
    }
    ensure!(plan.matches("Warning").count() == 4 && !plan.contains("hush"), "{plan}");
    Ok(())
}

#[tokio::test]
async fn huge_input_is_refused_within_a_gibibyte() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("truncate -s 2G zeros; mkdir config; cd config; truncate -s 60M $(seq 20)")?;
    for (script, error) in [
        ("(printf [; yes {}, | tr -d '\\n') | kvctl import", "this list is too large"),
        ("kvctl apply zeros", "line 1 exceeds"),
        ("kvctl import <zeros", "line 1 exceeds"),
        ("kvctl import .", "limit of 64.0 MiB"),
        ("kvctl apply config", "the directory exceeds"),
        ("rm config/1?; kvctl apply config", "memory limit of 1.0 GiB"),
        (r#"(printf '{"key":"\\"'; tr '\0' { <zeros) | kvctl import"#, "line 1: a record exceeds"),
    ] {
        shell.expect(&format!("ulimit -v 1048576; {script}"), 3, error)?;
    }
    Ok(())
}

#[tokio::test]
async fn large_input_is_read_if_it_fits_into_the_memory() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("mkdir config; cd config; truncate -s 65M a b c d")?;
    let plan = shell.run("kvctl apply config --dry-run --max-request-bytes=70000000")?;
    ensure!(plan.contains("4 keys would change") && plan.contains("a alone needs more"), "{plan}");
    Ok(())
}

#[tokio::test]
async fn unusual_syntax_neither_causes_nor_hides_a_warning() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let plan = shell.run(
        r#"mkdir config; cd config; echo {} >a.yaml; echo 'a: 1' | tee number >brackets
           printf '\357\273\277[1]' >marked; kvctl apply . --yes
           echo 'a: 1' >a.yaml; echo 'a: 123456789012345678901234' >number
           printf 'a%s: "["\n' $(seq 120) >brackets
           printf '\357\273\277[1,]' >marked; kvctl apply . --dry-run"#,
    )?;
    ensure!(plan.matches("Warning").count() == 1 && plan.contains("marked was valid"), "{plan}");
    Ok(())
}

#[test]
fn yaml_may_end_with_a_separator_but_not_explode() -> Result<()> {
    let shell = Shell(Cluster::prepare(1, &[])?);
    let aliases = "*a,".repeat(10_000);
    for (text, error) in [
        (format!("a: &a [{}]\nb: [{aliases}]", "x,".repeat(10_000)), "aliases repeat too much"),
        (format!("a: &a {}\nb: [{aliases}]", "x".repeat(20_000)), "aliases repeat too much"),
        (format!("a: {}", r#"["]","#.repeat(40_000)), "nested too deeply"),
        ("name: a\n---\nname: b".to_owned(), "more than one document"),
        // This error shows that the settings were read.
        ("heartbeat-interval: soon\n---\n# end\n---".to_owned(), "heartbeat-interval"),
    ] {
        fs::write(shell.0.folder().join("kvd.yml"), text)?;
        shell.expect("ulimit -v 4000000; ! kvd --config-file=kvd.yml", 0, error)?;
        shell.expect("kvctl auth apply kvd.yml", 3, error)?;
    }
    Ok(())
}
