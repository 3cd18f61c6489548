//! Real shells on a terminal: a completed key is one word, and a printed command can be pasted.

use std::fs;
use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::binary;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, LONG_DEADLINE};
use tempfile::TempDir;

/// Time after which a line is typed again. A busy machine can miss kvctl's time limit for suggestions.
const ATTEMPT: Duration = Duration::from_secs(4);

/// The text that is typed before Tab, and the only key that begins with it.
const KEYS: [(&str, &str); 14] = [
    ("a/", "a/my notes"),
    ("b/", "b/x;touch marker"),
    ("c/", "c/$(touch marker)`touch marker`"),
    ("d/", r#"d/it's "x" \n !! *?[a]{b,c} #&|<>~é"#),
    ("e/", "e/host:80=a@b"),
    ("f:", "f:a=b c"),
    (r"g\ ", "g h i"),
    ("'h/", r"h/a'b\;touch marker'"),
    ("\"i/", r#"i/$HOME`touch marker`"\!"#),
    ("'j k", "j k l"),
    (r"\~", "~root"),
    ("k/", "k/*"),
    ("l/", "l/plain"),
    ("m/", "m/ends in a backslash\\"),
];

/// An interactive shell in an empty home folder, on a terminal of util-linux's `script`.
struct Terminal {
    script: Child,
    home: TempDir,
}

impl Terminal {
    fn open(shell: &str, endpoint: &str) -> Result<Terminal> {
        let home = tempfile::tempdir()?;
        let kvctl = binary("kvctl")?;
        let programs = kvctl.parent().context("the folder of kvctl")?.display();
        let script = Command::new("script")
            .args(["-qfc", &format!("stty cols 200 rows 50; exec {shell}"), "/dev/null"])
            .env_clear()
            .env("PATH", format!("{programs}:{}", std::env::var("PATH")?))
            .envs([("TERM", "xterm"), ("LANG", "C.UTF-8"), ("KVCTL_ENDPOINTS", endpoint)])
            .env("HOME", home.path())
            .current_dir(home.path())
            .stdin(Stdio::piped())
            .stdout(fs::File::create(home.path().join("screen"))?)
            .spawn()
            .context("script (util-linux)")?;
        Ok(Terminal { script, home })
    }

    fn screen(&self) -> Result<String> {
        let bytes = fs::read(self.home.path().join("screen"))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Types `line` and Enter until the screen shows `wanted`.
    async fn enter(&self, line: &str, wanted: &str) -> Result<()> {
        let mut keyboard = self.script.stdin.as_ref().context("the keyboard")?;
        for _ in 0..LONG_DEADLINE.as_secs() / ATTEMPT.as_secs() {
            write!(keyboard, "{line}\r")?;
            let is_shown = wait::until(wanted, ATTEMPT, || async {
                ensure!(self.screen()?.contains(wanted));
                Ok(())
            });
            if is_shown.await.is_ok() {
                return Ok(());
            }
            keyboard.write_all(b"\x03")?;
            // A shell drops what is typed right after Ctrl-C.
            tokio::time::sleep(ATTEMPT / 4).await;
        }
        anyhow::bail!("{line:?} did not print {wanted}:\n{}", self.screen()?)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The shell ends with its terminal. Both calls fail only if `script` has ended already.
        drop(self.script.kill());
        drop(self.script.wait());
    }
}

async fn completes_keys_as_one_word(shell: &str, setup: &str) -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let put = |key: &str, value: &str| -> Result<()> {
        Kvctl::of(member).succeed(&["put", "--", key, value])?;
        Ok(())
    };
    for key in ["l/a\ntouch marker", "l/b\u{202e}", "l/c\tx", "n/a b", "--prefix"] {
        put(key, "other")?;
    }
    let terminal = Terminal::open(shell, &member.client_url())?;
    // Typed once, because zsh's `compinit` would start again after each interruption.
    let mut keyboard = terminal.script.stdin.as_ref().context("the keyboard")?;
    write!(keyboard, "{setup}; echo ready-'now'\r")?;
    wait::until("the shell's setup", LONG_DEADLINE, || async {
        ensure!(terminal.screen()?.contains("ready-now"));
        Ok(())
    })
    .await?;
    // Of `a\ b` and `a\;b`, zsh inserts the backslash too, as it does for files.
    let ambiguous = if shell.starts_with("zsh") { "n/\t;" } else { "n/\t\\;" };
    let folders = [(ambiguous, "n/a;b"), ("o\t", "o p:1/q r")];
    for (number, (typed, key)) in KEYS.into_iter().chain(folders).enumerate() {
        let value = format!("value-{number}-end");
        put(key, &value)?;
        let line = format!("kvctl get --print-value-only {typed}\t");
        terminal.enter(&line, &value).await?;
    }
    let home = terminal.home.path();
    fs::write(home.join("my keys;.jsonl"), r#"{"key":"z","value":"1"}"#)?;
    terminal.enter("kvctl import my\t", "1 written").await?;
    terminal.enter("kvctl import ~/my\t", "1 already there").await?;
    ensure!(!home.join("marker").exists(), "{}", terminal.screen()?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs script, bash"]
async fn bash_completes_a_key_as_one_word() -> Result<()> {
    completes_keys_as_one_word("bash --norc", "source <(kvctl completion bash)").await
}

#[tokio::test]
#[ignore = "needs script, zsh"]
async fn zsh_completes_a_key_as_one_word() -> Result<()> {
    let setup = "autoload compinit; compinit -u; unsetopt automenu; source <(kvctl completion zsh)";
    completes_keys_as_one_word("zsh -f", setup).await
}

#[tokio::test]
#[ignore = "needs script, fish"]
async fn fish_completes_a_key_as_one_word() -> Result<()> {
    completes_keys_as_one_word("fish --no-config", "kvctl completion fish | source").await
}

#[tokio::test]
#[ignore = "needs bash, zsh, fish"]
async fn a_printed_command_deletes_exactly_its_key() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let run = |command: &mut Command| {
        let command = command.env("KVCTL_ENDPOINTS", member.client_url());
        command.current_dir(cluster.folder()).checked_output()
    };
    let long = "long".repeat(30);
    member.kvctl(&["put", "kept", "1"])?;
    for shell in ["bash", "zsh", "fish"] {
        let mut keys = vec!["a z", "--prefix", r"b';touch marker;\'$(touch marker)\", &long];
        keys.extend((shell != "fish").then_some("c\u{202e}'\n"));
        for key in keys {
            member.kvctl(&["put", "--", key, "1"])?;
            let mut edit = Command::new(binary("kvctl")?);
            let edited = run(edit.args(["edit", "--", key]).env("VISUAL", "cp /dev/null"))?;
            let advice = String::from_utf8(edited.stderr)?;
            let printed = advice.split('`').nth(3).context(advice.clone())?;
            let line = printed.replacen("kvctl", &binary("kvctl")?.to_string_lossy(), 1);
            let pasted =
                run(Command::new(shell).args(["-c", &line]).env("HOME", cluster.folder()))?;
            ensure!(pasted.stdout == b"1\n", "{shell}: {line}: {pasted:?}");
            let left = member.kvctl(&["get", "", "--prefix", "--keys-only"])?;
            assert_eq!(String::from_utf8(left.stdout)?.trim(), "kept", "{shell}: {line}");
        }
    }
    ensure!(!cluster.folder().join("marker").exists());
    Ok(())
}
