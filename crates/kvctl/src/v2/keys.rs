//! `get`, `ls`, `set`, `mk`, `update`, `mkdir`, `setdir`, `updatedir`, `rm`, `rmdir`.

use http::Method;

use super::args::CommandLine;
use super::client::Client;
use super::exchange::{HttpRequest, encode_form, encode_key_path};
use super::failure::{EXIT_BAD_ARGS, EXIT_SERVER_ERROR, Failure, Outcome};
use super::print::{self, KeysReply, Node};
use crate::print::Streams;

/// Builds the URL path and query for a key. It adds a leading slash, collapses repeated slashes and keeps a
/// trailing one.
pub(super) fn path_and_query(key: &str, query: Vec<(&str, String)>) -> String {
    let mut elements: Vec<&str> = Vec::new();
    for element in key.split('/') {
        match element {
            "" | "." => {}
            ".." => drop(elements.pop()),
            element => elements.push(element),
        }
    }
    let mut target = format!("/v2/keys/{}", encode_key_path(&elements.join("/")));
    if elements.is_empty() && !key.ends_with('/') {
        target.truncate(target.len() - 1);
    } else if key.ends_with('/') && !target.ends_with('/') {
        target.push('/');
    }
    if !query.is_empty() {
        target.push('?');
        target.push_str(&encode_form(query));
    }
    target
}

async fn send_keys_request(
    command_line: &CommandLine,
    request: HttpRequest,
    at_most_once: bool,
    to: &mut Streams<'_>,
) -> Outcome<KeysReply> {
    let mut client = Client::new(command_line, to).await?;
    let response = client.send(&request, at_most_once, to).await;
    let reply = response.and_then(|response| print::parse_keys_reply(&response));
    match reply {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => {
            Err(Failure::with_error_prefix(EXIT_SERVER_ERROR, "client: response body is empty"))
        }
        Err(error) => Err(error.into_failure(EXIT_SERVER_ERROR)),
    }
}

async fn get_node(
    command_line: &CommandLine,
    key: &str,
    recursive: bool,
    to: &mut Streams<'_>,
) -> Outcome<KeysReply> {
    let query = vec![
        ("recursive", recursive.to_string()),
        ("sorted", command_line.is_set("sort").to_string()),
        ("quorum", command_line.is_set("quorum").to_string()),
    ];
    send_keys_request(
        command_line,
        HttpRequest::new(Method::GET, path_and_query(key, query)),
        false,
        to,
    )
    .await
}

/// Runs `get KEY`, which prints a key's value and fails for a directory.
pub(super) async fn get(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let reply = get_node(command_line, command_line.key_arg()?, false, to).await?;
    if reply.node.dir {
        let text = format!("{}: is a directory\n", reply.node.key);
        return Err(Failure::new(EXIT_BAD_ARGS, text));
    }
    print::print_reply(command_line, &reply, to)
}

/// Runs `ls [KEY]`, which lists a directory, by default the root.
pub(super) async fn ls(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = command_line.args.first().map_or("/", String::as_str);
    let reply = get_node(command_line, key, command_line.is_set("recursive"), to).await?;
    if command_line.output_format() != "simple" {
        return print::print_reply(command_line, &reply, to);
    }
    if !reply.node.dir {
        writeln!(to.out, "{}", reply.node.key)?;
    }
    print_nodes(reply.node.nodes.as_deref().unwrap_or_default(), command_line.is_set("p"), to)
}

fn print_nodes(nodes: &[Node], marks_directories: bool, to: &mut Streams<'_>) -> Outcome {
    for node in nodes {
        let mark = if node.dir && marks_directories { "/" } else { "" };
        writeln!(to.out, "{}{mark}", node.key)?;
        print_nodes(node.nodes.as_deref().unwrap_or_default(), marks_directories, to)?;
    }
    Ok(())
}

/// Sends a PUT for one key. With `at_most_once`, the request is not retried on another endpoint.
async fn put_node(
    command_line: &CommandLine,
    key: &str,
    query: Vec<(&str, String)>,
    value: Option<String>,
    at_most_once: bool,
    to: &mut Streams<'_>,
) -> Outcome<KeysReply> {
    let mut request = HttpRequest::new(Method::PUT, path_and_query(key, query));
    request.body = Some(value_and_ttl_form(command_line, value));
    send_keys_request(command_line, request, at_most_once, to).await
}

fn value_and_ttl_form(command_line: &CommandLine, value: Option<String>) -> (&'static str, String) {
    let mut pairs = Vec::new();
    if let Some(value) = value {
        pairs.push(("value", value));
    }
    if command_line.flag_number("ttl") > 0 {
        pairs.push(("ttl", command_line.flag_number("ttl").to_string()));
    }
    ("application/x-www-form-urlencoded", encode_form(pairs))
}

/// Returns the `prevValue` and `prevIndex` query parameters for a conditional write. `value` and `index` are
/// the names of the flags to read them from.
fn compare_and_swap_params<'a>(
    command_line: &CommandLine,
    value: &str,
    index: &str,
) -> Vec<(&'a str, String)> {
    let mut query = Vec::new();
    if !command_line.flag_text(value).is_empty() {
        query.push(("prevValue", command_line.flag_text(value).to_owned()));
    }
    if command_line.flag_number(index) != 0 {
        // As in etcdctl, a negative number becomes a very large one.
        query.push(("prevIndex", (command_line.flag_number(index).cast_unsigned()).to_string()));
    }
    query
}

/// Runs `set KEY VALUE`, which creates or overwrites a key.
pub(super) async fn set(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = command_line.key_arg()?;
    let value = command_line.value_arg_or_stdin()?;
    let query = compare_and_swap_params(command_line, "swap-with-value", "swap-with-index");
    let reply = put_node(command_line, key, query, Some(value), false, to).await?;
    print::print_reply(command_line, &reply, to)
}

/// Runs `mk KEY VALUE`, which creates a key and fails if it exists.
pub(super) async fn mk(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = command_line.key_arg()?;
    let value = command_line.value_arg_or_stdin()?;
    let reply = if command_line.is_set("in-order") {
        let mut request = HttpRequest::new(Method::POST, path_and_query(key, Vec::new()));
        request.body = Some(value_and_ttl_form(command_line, Some(value)));
        // Never retry this POST, because a retry could create a second key. etcdctl does retry it.
        send_keys_request(command_line, request, true, to).await?
    } else {
        let query = vec![("prevExist", "false".to_owned())];
        put_node(command_line, key, query, Some(value), true, to).await?
    };
    print::print_reply(command_line, &reply, to)
}

/// Runs `update KEY VALUE`, which overwrites a key and fails if it does not exist.
pub(super) async fn update(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = command_line.key_arg()?;
    let value = command_line.value_arg_or_stdin()?;
    let query = vec![("prevExist", "true".to_owned())];
    let reply = put_node(command_line, key, query, Some(value), false, to).await?;
    print::print_reply(command_line, &reply, to)
}

/// Runs `mkdir`, `setdir` or `updatedir`. Unless `prev_exist` is `None`, it is sent as `prevExist`.
pub(super) async fn set_directory(
    command_line: &CommandLine,
    prev_exist: Option<bool>,
    to: &mut Streams<'_>,
) -> Outcome {
    let key = command_line.key_arg()?;
    let mut query = vec![("dir", "true".to_owned())];
    if let Some(prev_exist) = prev_exist {
        query.push(("prevExist", prev_exist.to_string()));
    }
    let reply = put_node(command_line, key, query, None, prev_exist == Some(false), to).await?;
    match command_line.output_format() {
        "simple" => Ok(()),
        _ => print::print_reply(command_line, &reply, to),
    }
}

/// Runs `rm KEY` or `rmdir KEY`, which delete a key or a directory.
pub(super) async fn rm(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = command_line.key_arg()?;
    let mut query = compare_and_swap_params(command_line, "with-value", "with-index");
    if command_line.is_set("dir") || command_line.command == "rmdir" {
        query.push(("dir", "true".to_owned()));
    }
    if command_line.is_set("recursive") {
        query.push(("recursive", "true".to_owned()));
    }
    let request = HttpRequest::new(Method::DELETE, path_and_query(key, query));
    let reply = send_keys_request(command_line, request, true, to).await?;
    if reply.node.dir && command_line.output_format() == "simple" {
        return Ok(());
    }
    print::print_reply(command_line, &reply, to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_become_paths() {
        for (key, want) in [
            ("/", "/v2/keys/"),
            ("", "/v2/keys"),
            ("a", "/v2/keys/a"),
            ("//a//b/", "/v2/keys/a/b/"),
            ("/a b", "/v2/keys/a%20b"),
            ("/a/../b", "/v2/keys/b"),
        ] {
            assert_eq!(path_and_query(key, Vec::new()), want, "{key}");
        }
    }
}
