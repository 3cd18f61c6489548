//! member list, add, remove, update, promote.
//!
//! Source: etcd `etcdctl/ctlv3/command/member_command.go`.

use std::ffi::OsString;

use kvd_api::health::member_name;
use kvd_base::go::number;
use kvd_base::go::quote::quote;
use kvd_client::Client;
use kvd_client::pb::{Member, MemberListResponse, ResponseHeader};
use kvd_health::initial_cluster;

use super::{replace, snapshot_progress};
use crate::args::{Globals, MemberAddArgs, MemberCommand, MemberListArgs, MemberUpdateArgs};
use crate::commands::{Session, is_serializable};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn run(
    globals: &Globals,
    command: &MemberCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    match command {
        MemberCommand::Add(args) => add(globals, args, to).await,
        MemberCommand::List(args) => list(globals, args, to).await,
        MemberCommand::Promote(args) => promote(globals, &args.words, to).await,
        MemberCommand::Remove(args) => remove(globals, &args.words, to).await,
        MemberCommand::Replace(args) => replace::replace(globals, args, to).await,
        MemberCommand::Update(args) => update(globals, args, to).await,
    }
}

async fn list(globals: &Globals, args: &MemberListArgs, to: &mut Streams<'_>) -> Outcome {
    let linearizable = !is_serializable(&args.consistency)?;
    let session = Session::open(globals, to).await?;
    let response = session.client.member_list(linearizable).await?;
    session.printer.member_list(to, &response)?;
    if response.members.iter().any(|member| member.name.is_empty() || member.is_learner) {
        to.out.flush()?;
        for one in snapshot_progress::fetch_snapshot_progress(&session.client).await {
            writeln!(to.err, "{one}")?;
        }
    }
    Ok(())
}

async fn add(globals: &Globals, args: &MemberAddArgs, to: &mut Streams<'_>) -> Outcome {
    let words: Vec<_> = args.words.iter().map(|word| word.to_string_lossy()).collect();
    let name = match &words[..] {
        [] => return Err(Failure::bad_args("member name not provided")),
        [name] => name,
        _ => {
            let url_words = words.iter().filter(|word| word.to_lowercase().starts_with("http"));
            let hints: String =
                url_words.map(|word| format!(", did you mean --peer-urls={word}")).collect();
            return Err(Failure::bad_args(format!("too many arguments{hints}")));
        }
    };
    let urls = parse_peer_urls(&args.peer_urls)?;
    let session = Session::open(globals, to).await?;
    let response = session.client.member_add(urls, args.learner).await?;
    session.printer.member_add(to, &response)?;
    if session.printer.format_name() != "simple" {
        return Ok(());
    }
    let added = response.member.map_or(0, |member| member.id);
    let cluster = initial_cluster(&response.members, added, name);
    writeln!(to.out)?;
    writeln!(to.out, "ETCD_NAME={}", quote_for_shell(name))?;
    writeln!(to.out, "ETCD_INITIAL_CLUSTER={}", quote_for_shell(&cluster))?;
    let urls = quote_for_shell(&args.peer_urls);
    writeln!(to.out, "ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}")?;
    writeln!(to.out, "ETCD_INITIAL_CLUSTER_STATE=\"existing\"")?;
    Ok(())
}

fn quote_for_shell(text: &str) -> String {
    // Use single quotes if a shell would expand the text inside double quotes. Differs from etcd: etcdctl
    // always uses double quotes.
    if text.contains(['$', '`', '!']) {
        kvd_base::escape::shell_word(text)
    } else {
        quote(text.as_bytes())
    }
}

async fn remove(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    let word = parse_member_argument(words)?;
    let session = Session::open(globals, to).await?;
    let id = resolve_member_id(&session.client, &word).await?;
    let response = session.client.member_remove(id).await?;
    print_member_change(&session, to, id, "removed from", response.header, response.members)
}

async fn update(globals: &Globals, args: &MemberUpdateArgs, to: &mut Streams<'_>) -> Outcome {
    let word = parse_member_argument(&args.words)?;
    let urls = parse_peer_urls(&args.peer_urls)?;
    let session = Session::open(globals, to).await?;
    let id = resolve_member_id(&session.client, &word).await?;
    let response = session.client.member_update(id, urls).await?;
    print_member_change(&session, to, id, "updated in", response.header, response.members)
}

async fn promote(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    let word = parse_member_argument(words)?;
    let session = Session::open(globals, to).await?;
    let id = resolve_member_id(&session.client, &word).await?;
    let response = session.client.member_promote(id).await?;
    print_member_change(&session, to, id, "promoted in", response.header, response.members)
}

fn print_member_change(
    session: &Session,
    to: &mut Streams<'_>,
    id: u64,
    what: &str,
    header: Option<ResponseHeader>,
    members: Vec<Member>,
) -> Outcome {
    let cluster = header.map_or(0, |header| header.cluster_id);
    let line = format!("Member {id:16x} {what} cluster {cluster:16x}");
    // The remove, update and promote responses have the same fields as `MemberListResponse`, so they share
    // its printer.
    let response = MemberListResponse { header, members };
    session.printer.member_change(to, &line, &response)
}

pub(crate) fn parse_peer_urls(flag: &str) -> Result<Vec<String>, Failure> {
    if flag.is_empty() {
        return Err(Failure::bad_args("member peer urls not provided"));
    }
    flag.split(',')
        .map(|url| check_peer_url(url).map(|()| url.to_owned()).map_err(Failure::error))
        .collect()
}

/// Refuses an invalid member URL, with the message of etcd's client. The check is needed here because a
/// server validates the URLs of an added member, but not those of an update.
///
/// Source: etcd `client/pkg/types/urls.go`; Go `net/url`.
fn check_peer_url(text: &str) -> Result<(), String> {
    let text = text.trim();
    let cannot_be_read = |why: &str| format!("parse {}: {why}", quote(text.as_bytes()));
    let unknown_scheme = || format!("URL scheme must be http, https, unix, or unixs: {text}");
    if text.chars().any(|c| c.is_ascii_control()) {
        return Err(cannot_be_read("net/url: invalid control character in URL"));
    }
    let (scheme, rest) = text.split_once(':').ok_or_else(unknown_scheme)?;
    match &scheme.to_ascii_lowercase()[..] {
        "http" | "https" => {}
        "unix" | "unixs" => return Ok(()),
        "" => return Err(cannot_be_read("missing protocol scheme")),
        other if other.starts_with(|c: char| c.is_ascii_alphabetic()) => {
            return Err(unknown_scheme());
        }
        _ => {
            return Err(cannot_be_read("first path segment in URL cannot contain colon"));
        }
    }
    let authority = rest.strip_prefix("//").unwrap_or_default();
    let (authority, after_authority) = match authority.find(['/', '?', '#']) {
        Some(end) => authority.split_at(end),
        None => (authority, ""),
    };
    let host = authority.rsplit('@').next().unwrap_or_default();
    if host.contains(' ') {
        return Err(cannot_be_read("invalid character \" \" in host name"));
    }
    let name_ends = host.find(']').unwrap_or(0);
    let Some(colon) = host[name_ends..].find(':') else {
        return Err(format!("URL address does not have the form \"host:port\": {text}"));
    };
    let port = &host[name_ends + colon..];
    if !port[1..].bytes().all(|byte| byte.is_ascii_digit()) {
        let port = quote(port.as_bytes());
        return Err(cannot_be_read(&format!("invalid port {port} after host")));
    }
    if after_authority.starts_with('/') {
        return Err(format!("URL must not contain a path: {text}"));
    }
    Ok(())
}

/// Returns the single argument, which is a member's name or ID.
pub(crate) fn parse_member_argument(words: &[OsString]) -> Result<String, Failure> {
    match words {
        [word] => Ok(word.to_string_lossy().into_owned()),
        _ => Err(Failure::bad_args("member ID is not provided")),
    }
}

/// Returns the ID of the member that `name_or_id` names. An unknown ID is left for the server to refuse.
///
/// Differs from etcd: etcdctl takes only IDs.
pub(crate) async fn resolve_member_id(client: &Client, name_or_id: &str) -> Result<u64, Failure> {
    find_member_id(&client.member_list(false).await?.members, name_or_id)
}

/// Returns the ID of the member in `members` whose name or hexadecimal ID is `name_or_id`. If it could be
/// either, such as `db`, a matching ID takes precedence over a matching name.
pub(crate) fn find_member_id(members: &[Member], name_or_id: &str) -> Result<u64, Failure> {
    let id = number::parse_uint(name_or_id, 16);
    let named: Vec<u64> = members
        .iter()
        .filter(|member| !name_or_id.is_empty() && member.name == name_or_id)
        .map(|it| it.id)
        .collect();
    match (id, &named[..]) {
        (Ok(id), _) if named.is_empty() || members.iter().any(|it| it.id == id) => Ok(id),
        (_, [id]) => Ok(*id),
        (Err(why), []) => {
            let names: Vec<String> = members.iter().map(member_name).collect();
            let message = format!("bad member ID arg ({why}), expecting ID in Hex");
            let mut details =
                format!("No member has that name. The members are: {}\n", names.join(", "));
            if members.iter().any(|member| member.name.is_empty()) {
                details.push_str("A new member has no name until it has started, so use its ID.\n");
            }
            Err(Failure::bad_args(message).with_details(details))
        }
        _ => Err(Failure::bad_args(format!(
            "several members are named {name_or_id}: use an ID from `kvctl member list`"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_by_name_or_id() {
        let members = [(1, "db"), (2, "1"), (3, "twin"), (4, "twin"), (5, "")]
            .map(|(id, name)| Member { id, name: name.to_owned(), ..Member::default() });
        let ids = ["db", "1", "5", "ff", "twin", "other", ""]
            .map(|word| find_member_id(&members, word).ok());
        assert_eq!(ids, [Some(1), Some(1), Some(5), Some(0xff), None, None, None]);
    }

    #[test]
    fn what_cannot_be_a_members_url_is_refused_in_etcdctls_words() {
        for url in [
            "http://[::1]:5",
            "http://a:",
            "HTTP://a:1",
            " https://a:1",
            "http://u@a:1",
            "unix:///x",
        ] {
            assert_eq!(check_peer_url(url), Ok(()), "{url}");
        }
        for (url, why) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("localhost:2380", "URL scheme must be http, https, unix, or unixs: localhost:2380"),
            (
                "127.0.0.1:2380",
                "parse \"127.0.0.1:2380\": first path segment in URL cannot contain colon",
            ),
            (":foo", "parse \":foo\": missing protocol scheme"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://[::1]", "URL address does not have the form \"host:port\": http://[::1]"),
            ("http:a:1", "URL address does not have the form \"host:port\": http:a:1"),
            ("http://a:b", "parse \"http://a:b\": invalid port \":b\" after host"),
            ("http://a b:1", "parse \"http://a b:1\": invalid character \" \" in host name"),
            ("http://a:1/", "URL must not contain a path: http://a:1/"),
        ] {
            assert_eq!(check_peer_url(url), Err(why.to_owned()), "{url}");
        }
    }
}
