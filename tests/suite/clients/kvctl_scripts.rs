//! What scripts rely on in `kvctl`: conditions, exit codes, profiles and waiting for a server.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::process::{self, Process};
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, test_on_kvd_and_etcd};

/// A shell in a cluster's folder, in which `KVCTL_ENDPOINTS` names the first member.
pub(super) struct Shell(pub(super) Cluster);

impl Shell {
    pub(super) fn command(&self, script: &str) -> Result<Command> {
        let mut command = printed::shell(&format!("exec 2>&1; {script}"))?;
        self.0.members[0].direct_kvctl(&mut command);
        command.env("XDG_CONFIG_HOME", self.0.folder()).current_dir(self.0.folder());
        Ok(command)
    }

    /// Runs a script that must exit with `code` and print `text`. Returns both of its outputs.
    pub(super) fn expect(&self, script: &str, code: i32, text: &str) -> Result<String> {
        let output = process::run_with(&mut self.command(script)?, "")?;
        let all = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.code() == Some(code) && all.contains(text),
            "{script}: {}: {all}",
            output.status
        );
        Ok(all)
    }

    pub(super) fn run(&self, script: &str) -> Result<String> {
        self.expect(script, 0, "")
    }

    pub(super) fn spawn(&self, script: &str, log: &str) -> Result<Process> {
        Process::start(self.command(script)?, self.0.folder(), log)
    }
}

test_on_kvd_and_etcd!(conditions_have_their_own_exit_codes);
async fn conditions_have_their_own_exit_codes(program: Option<&Path>) -> Result<()> {
    let mut shell = Shell(Cluster::start_program(program, 1, &[]).await?);
    for (line, code, text) in [
        ("get a", 0, ""),
        ("get a --fail-if-missing", 7, "no key was found for a"),
        ("put a '' --if-absent -w json", 0, "\"revision\":2"),
        ("get a --fail-if-missing", 0, "a\n\n"),
        ("put a 2 --if-absent --ttl=1h", 8, "a already exists"),
        ("lease list", 0, "found 0 leases"),
        ("put a 2 --if-mod-rev=1", 8, "not at mod revision 1"),
        ("put a 2 --if-mod-rev=", 1, "expected the mod_revision"),
        ("put a 2 --if-mod-rev=2", 0, "OK"),
        ("del a --if-mod-rev=2", 8, "nothing was changed"),
        ("del a --prefix --if-mod-rev=3", 128, "one key"),
        ("txn <<END\n\nput a 3 --if-absent\n\n\nEND", 3, "use a comparison"),
        ("del a --if-mod-rev=3 --prev-kv", 0, "1\na\n2\n"),
        ("watch a --initial --rev=2", 128, "cannot be combined"),
    ] {
        shell.expect(&format!("kvctl {line}"), code, text)?;
    }
    shell.0.members[0].kill()?;
    shell.expect("kvctl get a --fail-if-missing", 1, "no endpoint could be reached")?;
    Ok(())
}

#[tokio::test]
async fn a_watch_continues_exactly_after_its_initial_values() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let member = &shell.0.members[0];
    member.put("app/a", "old").await?;
    member.put("app/a", "new").await?;
    let mut watch = shell.spawn("kvctl watch app/ --prefix --initial", "watch")?;
    let mut expected = "PUT\napp/a\nnew\n".to_owned();
    for number in 10_000..20_000 {
        let has_begun = !watch.log().is_empty();
        member.put(&format!("app/n{number}"), "1").await?;
        expected += &format!("PUT\napp/n{number}\n1\n");
        if has_begun {
            break;
        }
    }
    watch.wait_log(&expected, DEADLINE).await?;
    assert_eq!(watch.log(), expected);
    Ok(())
}

#[tokio::test]
async fn an_initial_watch_awaits_its_server_and_survives_a_compaction_and_a_restart() -> Result<()>
{
    let log = watch_through_a_restart("").await?;
    ensure!(!log.contains("progress"), "{log}");
    watch_through_a_restart("--progress-notify").await?;
    Ok(())
}

/// Returns the output of the watch.
async fn watch_through_a_restart(flag: &str) -> Result<String> {
    let mut shell = Shell(Cluster::prepare(1, &[])?);
    let mut watch = shell.spawn(&format!("kvctl watch app/ --prefix --initial {flag}"), "watch")?;
    watch.wait_log("Waiting for a server", DEADLINE).await?;
    shell.0.start_all().await?;
    shell.run("kvctl put app/a 1")?;
    watch.wait_log("app/a\n1\n", DEADLINE).await?;
    shell.run("kvctl put b 1; kvctl put b 2; kvctl put b 3; kvctl compaction 5")?;
    let before = sent_watch_responses(&shell)?;
    wait::until("progress notifications", DEADLINE, || async {
        ensure!(sent_watch_responses(&shell)? >= before + 2);
        Ok(())
    })
    .await?;
    shell.0.members[0].kill()?;
    shell.0.restart(0).await?;
    shell.run("kvctl put app/a 2")?;
    watch.wait_log("app/a\n2\n", DEADLINE).await?;
    Ok(watch.log())
}

fn sent_watch_responses(shell: &Shell) -> Result<u64> {
    let labels = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    Ok(shell.0.members[0].metric(&format!("grpc_server_msg_sent_total{{{labels}}}"))? as u64)
}

#[tokio::test]
async fn a_replaced_profile_names_what_it_drops_and_may_have_an_empty_path() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let add = "kvctl profile add a --endpoints=$KVCTL_ENDPOINTS";
    shell.run(&format!("{add} --cacert=ca.crt --user=root:hush"))?;
    shell.expect(&format!("{add} --cacert=; kvctl put a 1"), 0, "drops --cacert, --user.")?;
    Ok(())
}

#[tokio::test]
async fn a_closed_port_is_awaited_on_request_and_as_etcdctl() -> Result<()> {
    let shell = Shell(Cluster::prepare(1, &[])?);
    let text = shell.run(
        "ln -s \"$(command -v kvctl)\" etcdctl; ./etcdctl get a & kvctl get a --dial-timeout=5s & wait",
    )?;
    let waits = text.split("reached within ").skip(1).filter_map(|it| it.split_once('s'));
    let long_waits = waits.filter(|(seconds, _)| seconds.parse().is_ok_and(|it: f64| it > 3.0));
    ensure!(long_waits.count() == 2, "{text}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs script"]
async fn a_variable_never_overrides_a_named_profile() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.expect(
        "kvctl profile add test --endpoints=127.0.0.1:1",
        0,
        "Selected the profile test",
    )?;
    shell.run("kvctl profile add here --endpoints=${KVCTL_ENDPOINTS#http://},127.0.0.1:1")?;
    for flags in ["", "--profile=here", "--profile=test --endpoints=$KVCTL_ENDPOINTS"] {
        assert_eq!(shell.run(&format!("kvctl put a 1 {flags}"))?, "OK\n");
    }
    for (answer, line, code, text) in [
        ("y", "kvctl --profile=test del a", 1, "nothing was sent"),
        ("y", "kvctl get a", 0, "overrides the profile test"),
        ("n", "kvctl revert --to=1", 1, "\nRevert 1 key?"),
        ("n", "kvctl revert --to=1 --profile=here", 1, "\nProfile here: Revert 1 key?"),
    ] {
        shell.expect(&format!("echo {answer} | script -qec '{line}' /dev/null"), code, text)?;
    }
    let url = shell.0.members[0].client_url();
    let conflict =
        format!("the profile test selects 127.0.0.1:1, but KVCTL_ENDPOINTS selects {url}");
    shell.expect("kvctl --profile=test del a", 1, &conflict)?;
    shell.expect("KVCTL_PROFILE=test kvctl del a", 1, &conflict)?;
    shell.expect("kvctl get a", 0, "a\n1\n")?;
    shell.run(
        "kvctl profile add tls --cacert=ca.crt; grep -F \"$(pwd -P)/ca.crt\" kvd/profiles.json",
    )?;
    Ok(())
}

#[tokio::test]
async fn the_advice_of_import_and_revert_restores_the_right_values() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let import =
        r#"echo '{"key":"app/pw","value":"b2xk","ttl":9}' | kvctl import --encoding=base64"#;
    ensure!(!shell.expect(import, 3, "--encoding=base64-values")?.contains("=text"));
    shell.expect(&format!("{import}-values"), 0, "will not expire: app/pw")?;
    shell.run("kvctl put app/pw new; kvctl put app/new 1; kvctl put app/lock 1 --ttl=1h; kvctl del --prefix app/")?;
    let warning = &format!(
        "--undo=6 --endpoints={}` for 2 keys deleted: app/new, app/pw\n",
        shell.0.members[0].client_url()
    );
    shell.expect("kvctl revert --to=1 --only-deleted", 0, warning)?;
    ensure!(!shell.expect("kvctl revert app/ --to=5 --only-deleted", 1, "")?.contains("Warning"));
    let plan = shell.expect("kvctl revert app --to=2 --only-deleted", 1, warning)?;
    ensure!(plan.contains("restore app/pw = old\n"), "{plan}");
    shell.run(&format!("{} --yes", printed::command(&plan, "kvctl revert")?))?;
    assert_eq!(shell.run("kvctl get --prefix app/")?, "app/new\n1\napp/pw\nnew\n");
    Ok(())
}

#[tokio::test]
async fn scripts_for_etcd_find_its_version_and_may_quote_endpoints() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    for tool in ["ctl", "utl"] {
        let text = shell
            .run(&format!("ln -s \"$(command -v kv{tool})\" etcd{tool}; ./etcd{tool} version"))?;
        let start =
            format!("etcd{tool} version: {}\nAPI version: 3.7\nkv{tool} ", kvd_api::ETCD_VERSION);
        ensure!(text.starts_with(&start), "{text}");
        ensure!(shell.run(&format!("kv{tool} version"))?.starts_with("kv"));
    }
    let url = shell.0.members[0].client_url();
    shell.run(&format!("kvctl put a 1 --endpoints='\"{url}\",\"{url}\"'"))?;
    shell.expect(&format!("KVCTL_ENDPOINTS='\"{url}\"' kvctl get a"), 0, "a\n1\n")?;
    Ok(())
}

#[tokio::test]
async fn a_failure_keeps_its_exit_code_if_the_output_is_a_closed_pipe() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    let code_with_closed_pipe = |line: &str| -> Result<Option<i32>> {
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let mut command = shell.command(&format!("kvctl {line} 2>/dev/null"))?;
        Ok(command.stdout(writer).status()?.code())
    };
    shell.run("kvctl put a 1; kvctl put a 2")?;
    assert_eq!(code_with_closed_pipe("diff --from=1h")?, Some(0));
    assert_eq!(code_with_closed_pipe("doctor --all")?, Some(0));
    assert_eq!(code_with_closed_pipe("doctor --production")?, Some(1));
    shell.run("kvctl compaction now; kvctl put b 1")?;
    shell.expect("kvctl diff --from=1h", 1, "+ b = 1")?;
    shell.expect("kvctl diff --from=3", 0, "+ b = 1")?;
    assert_eq!(code_with_closed_pipe("diff --from=1h")?, Some(1));
    Ok(())
}

#[tokio::test]
async fn undo_and_tree_do_not_pass_over_the_keys_of_api_2() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("kvctl put a 1; kvctl put a 1; kvctl del a")?;
    ensure!(!shell.run("kvctl tree --by=size")?.contains("v2"));
    shell.run("export KVCTL_API=2; kvctl set message hello; kvctl rm message")?;
    for (arguments, code, text) in [
        ("--undo=6", 1, "revision 6 changed keys of the v2 API"),
        ("/message --undo=6", 1, "v2 API"),
        ("--undo=4-6", 1, "use --undo=4."),
        ("--to=4", 1, "revisions 5-6 changed keys of the v2 API"),
        ("--undo=3", 0, "Nothing has changed"),
        ("b --undo=4", 0, "Nothing under the prefix"),
        ("a --undo=4-6", 0, "reverted 1 key"),
        ("--undo=4", 0, "reverted 0 keys"),
    ] {
        shell.expect(&format!("kvctl revert {arguments} --yes"), code, text)?;
    }
    shell.expect("kvctl tree --by=size", 0, " B of v2 API keys")?;
    ensure!(!shell.run("kvctl tree a")?.contains("v2"));
    Ok(())
}
