//! `watch` and `exec-watch`.

use std::process::{Command, Stdio};

use http::Method;
use kvd_base::tasks;

use super::args::CommandLine;
use super::client::Client;
use super::exchange::HttpRequest;
use super::failure::{EXIT_BAD_ARGS, EXIT_SERVER_ERROR, Failure, Outcome};
use super::keys::path_and_query;
use super::print::{self, KeysReply};
use crate::print::Streams;

/// A watch that continues after each event.
struct Watcher<'a> {
    client: Client,
    key: &'a str,
    recursive: bool,
    /// The v2 index from which to wait for an event (`waitIndex`). 0 waits for the next change.
    index: u64,
}

impl<'a> Watcher<'a> {
    async fn new(
        command_line: &CommandLine,
        key: &'a str,
        to: &mut Streams<'_>,
    ) -> Outcome<Watcher<'a>> {
        let after = u64::try_from(command_line.flag_number("after-index")).unwrap_or(0);
        Ok(Watcher {
            client: Client::new(command_line, to).await?,
            key,
            recursive: command_line.is_set("recursive"),
            index: if after == 0 { 0 } else { after + 1 },
        })
    }

    async fn next_event(&mut self, to: &mut Streams<'_>) -> Outcome<KeysReply> {
        loop {
            let query = vec![
                ("wait", "true".to_owned()),
                ("waitIndex", self.index.to_string()),
                ("recursive", self.recursive.to_string()),
            ];
            let mut request = HttpRequest::new(Method::GET, path_and_query(self.key, query));
            request.is_long_poll = true;
            let response = self.client.send(&request, false, to).await;
            let reply = response
                .and_then(|response| print::parse_keys_reply(&response))
                .map_err(|error| error.into_failure(EXIT_SERVER_ERROR))?;
            // An empty reply means that the server has closed the watch, so send the request again.
            if let Some(reply) = reply {
                self.index = reply.node.modified_index + 1;
                return Ok(reply);
            }
        }
    }
}

/// Runs `watch KEY`, which prints the next change, or every change with `--forever`.
pub(super) async fn watch(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let mut watcher = Watcher::new(command_line, command_line.key_arg()?, to).await?;
    let run = async {
        loop {
            let reply = watcher.next_event(to).await?;
            if reply.node.dir {
                continue;
            }
            if watcher.recursive {
                writeln!(to.out, "[{}] {}", reply.action, reply.node.key)?;
            }
            print::print_reply(command_line, &reply, to)?;
            if !command_line.is_set("forever") {
                return Ok(());
            }
        }
    };
    run_until_interrupted(run).await
}

/// Runs `exec-watch KEY -- COMMAND [ARGS...]`, which starts the command for every change.
///
/// Differs from etcdctl: without `--` the key comes first, as etcdctl's help says, where etcdctl
/// takes the last word.
pub(super) async fn exec_watch(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let Some((key, command)) = command_line.args.split_first().filter(|(_, rest)| !rest.is_empty())
    else {
        return Err(Failure::bad_args("key and command to exec required"));
    };
    let program = &command[0];
    let args = &command[1..];
    let mut watcher = Watcher::new(command_line, key, to).await?;
    let run = async {
        loop {
            let reply = watcher.next_event(to).await?;
            if reply.node.dir {
                writeln!(to.err, "Ignored dir {} change", reply.node.key)?;
                continue;
            }
            let child = Command::new(program)
                .args(args)
                .env("ETCD_WATCH_ACTION", &reply.action)
                .env("ETCD_WATCH_MODIFIED_INDEX", reply.node.modified_index.to_string())
                .env("ETCD_WATCH_KEY", &reply.node.key)
                .env("ETCD_WATCH_VALUE", &reply.node.value)
                .stdin(Stdio::null())
                .spawn();
            match child {
                // Wait for the child process on a background thread, so that it does not become a zombie.
                Ok(mut child) => drop(tasks::spawn_blocking(move || child.wait())),
                Err(error) => {
                    let text = format!("exec: {program:?}: {error}\n");
                    return Err(Failure::new(EXIT_BAD_ARGS, text));
                }
            }
        }
    };
    run_until_interrupted(run).await
}

/// Runs until `run` finishes or the user interrupts it, which counts as success.
async fn run_until_interrupted(run: impl Future<Output = Outcome>) -> Outcome {
    tokio::select! {
        outcome = run => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}
