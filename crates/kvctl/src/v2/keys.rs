//! `get`, `ls`, `set`, `mk`, `update`, `mkdir`, `setdir`, `updatedir`, `rm`, `rmdir`.

use http::Method;

use super::args::CommandLine;
use super::client::Client;
use super::exchange::{HttpRequest, encode_form, encode_key_path};
use super::failure::{BAD_ARGS, Failure, Outcome, SERVER_ERROR};
use super::print::{self, Node, Reply};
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

async fn send(
    words: &CommandLine,
    request: HttpRequest,
    once: bool,
    to: &mut Streams<'_>,
) -> Outcome<Reply> {
    let mut client = Client::new(words, to).await?;
    let response = client.send(&request, once, to).await;
    let reply = response.and_then(|response| print::parse_reply(&response));
    match reply {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => Err(Failure::error(SERVER_ERROR, "client: response body is empty")),
        Err(error) => Err(error.into_failure(SERVER_ERROR)),
    }
}

async fn read(
    words: &CommandLine,
    key: &str,
    recursive: bool,
    to: &mut Streams<'_>,
) -> Outcome<Reply> {
    let query = vec![
        ("recursive", recursive.to_string()),
        ("sorted", words.is_set("sort").to_string()),
        ("quorum", words.is_set("quorum").to_string()),
    ];
    send(words, HttpRequest::new(Method::GET, path_and_query(key, query)), false, to).await
}

/// Runs `get KEY`, which prints a key's value and fails for a directory.
pub(super) async fn get(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let reply = read(words, words.key()?, false, to).await?;
    if reply.node.dir {
        let text = format!("{}: is a directory\n", reply.node.key);
        return Err(Failure::new(BAD_ARGS, text));
    }
    print::print_reply(words, &reply, to)
}

/// Runs `ls [KEY]`, which lists a directory, by default the root.
pub(super) async fn ls(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = words.args.first().map_or("/", String::as_str);
    let reply = read(words, key, words.is_set("recursive"), to).await?;
    if words.output() != "simple" {
        return print::print_reply(words, &reply, to);
    }
    if !reply.node.dir {
        writeln!(to.out, "{}", reply.node.key)?;
    }
    print_nodes(reply.node.nodes.as_deref().unwrap_or_default(), words.is_set("p"), to)
}

fn print_nodes(nodes: &[Node], marks_directories: bool, to: &mut Streams<'_>) -> Outcome {
    for node in nodes {
        let mark = if node.dir && marks_directories { "/" } else { "" };
        writeln!(to.out, "{}{mark}", node.key)?;
        print_nodes(node.nodes.as_deref().unwrap_or_default(), marks_directories, to)?;
    }
    Ok(())
}

/// Sends a PUT for one key. With `once`, the request is not retried on another endpoint.
async fn put(
    words: &CommandLine,
    key: &str,
    query: Vec<(&str, String)>,
    value: Option<String>,
    once: bool,
    to: &mut Streams<'_>,
) -> Outcome<Reply> {
    let mut request = HttpRequest::new(Method::PUT, path_and_query(key, query));
    request.body = Some(form_body(words, value));
    send(words, request, once, to).await
}

fn form_body(words: &CommandLine, value: Option<String>) -> (&'static str, String) {
    let mut pairs = Vec::new();
    if let Some(value) = value {
        pairs.push(("value", value));
    }
    if words.number("ttl") > 0 {
        pairs.push(("ttl", words.number("ttl").to_string()));
    }
    ("application/x-www-form-urlencoded", encode_form(pairs))
}

/// Returns the `prevValue` and `prevIndex` query parameters for a conditional write. `value` and `index` are
/// the names of the flags to read them from.
fn compare_and_swap_params<'a>(
    words: &CommandLine,
    value: &str,
    index: &str,
) -> Vec<(&'a str, String)> {
    let mut query = Vec::new();
    if !words.text(value).is_empty() {
        query.push(("prevValue", words.text(value).to_owned()));
    }
    if words.number(index) != 0 {
        // As in etcdctl, a negative number becomes a very large one.
        query.push(("prevIndex", (words.number(index).cast_unsigned()).to_string()));
    }
    query
}

/// Runs `set KEY VALUE`, which creates or overwrites a key.
pub(super) async fn set(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = words.key()?;
    let value = words.value()?;
    let query = compare_and_swap_params(words, "swap-with-value", "swap-with-index");
    let reply = put(words, key, query, Some(value), false, to).await?;
    print::print_reply(words, &reply, to)
}

/// Runs `mk KEY VALUE`, which creates a key and fails if it exists.
pub(super) async fn mk(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = words.key()?;
    let value = words.value()?;
    let reply = if words.is_set("in-order") {
        let mut request = HttpRequest::new(Method::POST, path_and_query(key, Vec::new()));
        request.body = Some(form_body(words, Some(value)));
        // Never retry this POST, because a retry could create a second key. etcdctl does retry it.
        send(words, request, true, to).await?
    } else {
        let query = vec![("prevExist", "false".to_owned())];
        put(words, key, query, Some(value), true, to).await?
    };
    print::print_reply(words, &reply, to)
}

/// Runs `update KEY VALUE`, which overwrites a key and fails if it does not exist.
pub(super) async fn update(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = words.key()?;
    let value = words.value()?;
    let query = vec![("prevExist", "true".to_owned())];
    let reply = put(words, key, query, Some(value), false, to).await?;
    print::print_reply(words, &reply, to)
}

/// Runs `mkdir`, `setdir` or `updatedir`. Unless `exists` is `None`, it is sent as the `prevExist` condition.
pub(super) async fn set_directory(
    words: &CommandLine,
    exists: Option<bool>,
    to: &mut Streams<'_>,
) -> Outcome {
    let key = words.key()?;
    let mut query = vec![("dir", "true".to_owned())];
    if let Some(exists) = exists {
        query.push(("prevExist", exists.to_string()));
    }
    let reply = put(words, key, query, None, exists == Some(false), to).await?;
    match words.output() {
        "simple" => Ok(()),
        _ => print::print_reply(words, &reply, to),
    }
}

/// Runs `rm KEY` or `rmdir KEY`, which delete a key or a directory.
pub(super) async fn rm(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let key = words.key()?;
    let mut query = compare_and_swap_params(words, "with-value", "with-index");
    if words.is_set("dir") || words.command == "rmdir" {
        query.push(("dir", "true".to_owned()));
    }
    if words.is_set("recursive") {
        query.push(("recursive", "true".to_owned()));
    }
    let request = HttpRequest::new(Method::DELETE, path_and_query(key, query));
    let reply = send(words, request, true, to).await?;
    if reply.node.dir && words.output() == "simple" {
        return Ok(());
    }
    print::print_reply(words, &reply, to)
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
