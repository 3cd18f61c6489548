//! Takes flags from a profile, and notices when other settings send a command to a different cluster.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};

use clap::{ArgMatches, FromArgMatches as _};
use kvd_base::escape::{self, shell_word};

use super::Globals;
use super::environment::{Environment, is_on_command_line};
use super::matches::parse_words;
use crate::failure::Failure;
use crate::profiles::{self, Profile, Profiles};

/// The flags that select a cluster, in order of precedence.
const CLUSTER_FLAGS: [&str; 3] = ["discovery-srv", "discovery-srv-name", "endpoints"];
const TLS_SWITCHES: [&str; 3] =
    ["insecure-discovery", "insecure-skip-tls-verify", "insecure-transport"];

/// Returns the global flags on the command line, to be saved as a profile.
pub(super) fn profile_from_flags(root: &clap::Command, matches: &ArgMatches) -> Profile {
    root.get_arguments()
        .filter(|arg| arg.is_global_set())
        .filter_map(|arg| {
            let name = arg.get_long()?;
            let id = arg.get_id().as_str();
            if name == "profile" || !is_on_command_line(matches, id) {
                return None;
            }
            let values = matches.get_raw(id)?.map(|value| value.to_string_lossy());
            Some((name.to_owned(), values.collect::<Vec<_>>().join(",")))
        })
        .collect()
}

/// Returns the selected profile's name, and those of its flags that neither the command line nor the
/// environment overrides.
pub(super) fn profile_flags(
    root: &clap::Command,
    globals: &Globals,
    matches: &ArgMatches,
) -> Result<(Option<String>, Vec<OsString>), Failure> {
    let profiles = match Profiles::load() {
        Err(failure) if globals.profile().is_none() && Profiles::is_out_of_reach() => {
            // A profile might select another cluster than the default one.
            if is_on_command_line(matches, "endpoints") || globals.discovery().is_some() {
                return Ok((None, Vec::new()));
            }
            return Err(failure.append_details("To continue without profiles, add --endpoints.\n"));
        }
        profiles => profiles?,
    };
    let Some(profile) = profiles.find(globals.profile())? else {
        return Ok((None, Vec::new()));
    };
    let name = globals.profile().or(profiles.current.as_deref());
    let globals = root.get_arguments().filter(|arg| arg.is_global_set());
    let flags = globals.filter_map(clap::Arg::get_long);
    let flags: Vec<&str> = flags.filter(|flag| *flag != "profile").collect();
    profiles::check_profile_keys(name.unwrap_or_default(), profile, &flags)?;
    let others =
        profile.iter().filter(|(name, _)| !is_on_command_line(matches, &name.replace('-', "_")));
    // Like an empty variable, an empty path sets nothing.
    let flags = others
        .filter(|(name, value)| {
            !(value.is_empty() && profiles::PATH_FLAGS.contains(&name.as_str()))
        })
        .map(|(name, value)| format!("--{name}={value}").into());
    Ok((name.map(str::to_owned), flags.collect()))
}

/// Records in `globals` whether the command addresses the cluster of the profile `name`. `typed_flags` are
/// the global flags on the command line.
///
/// Fails if a variable selects another cluster than a profile that the user has named. For the profile from
/// `profile use`, that causes only a warning on a terminal.
pub(super) fn compare_clusters(
    root: &clap::Command,
    name: String,
    typed_flags: &Profile,
    environment: &Environment,
    globals: &mut Globals,
    warn: &mut dyn FnMut(String),
) -> Result<(), Failure> {
    let mut flags = Profiles::load()?.profiles.remove(&name).unwrap_or_default();
    let has_cluster = CLUSTER_FLAGS.iter().any(|flag| flags.contains_key(*flag));
    let addresses = addresses_of(globals);
    if are_among(&addresses, &addresses_in(root, &flags)?) {
        globals.used_profile = Some(name);
        return Ok(());
    }
    flags.extend(typed_flags.clone());
    let intended_addresses = addresses_in(root, &flags)?;
    if has_cluster
        && !are_among(&addresses, &intended_addresses)
        && let Some(variable) = cluster_variable(environment)
    {
        let [actual, intended] = [addresses, intended_addresses].map(|list| {
            escape::line(&Vec::from_iter(list.into_iter().map(without_login)).join(",")).to_string()
        });
        let name = escape::line(&name);
        if globals.profile().is_some() {
            return Err(Failure::error(format!(
                "the profile {name} selects {intended}, but {variable} selects {actual}, so nothing was \
                 sent: run `unset {variable}`, or pass --endpoints"
            )));
        }
        if io::stderr().is_terminal() {
            warn(format!(
                "Warning: {variable} overrides the profile {name}, so this command goes to {actual} instead \
                 of {intended}. To use the profile, run `unset {variable}`."
            ));
        }
    }
    Ok(())
}

/// Returns the name of the variable that selects the cluster, if one is set.
pub(super) fn cluster_variable(environment: &Environment) -> Option<&String> {
    CLUSTER_FLAGS.iter().find_map(|flag| Some(environment.variable_of(flag)?.0))
}

/// Returns the value for [`Globals::connection_flags`], given the global `flags` on the command line.
pub(super) fn connection_flags(
    mut flags: Profile,
    environment: &Environment,
    globals: &Globals,
) -> String {
    // The command may run in another shell, or after `profile use`, so it must rely on neither.
    for name in profiles::PATH_FLAGS.into_iter().chain(TLS_SWITCHES) {
        if let Some((_, value)) = environment.variable_of(name) {
            flags.entry(name.to_owned()).or_insert_with(|| value.to_string_lossy().into_owned());
        }
    }
    if let Some(discovery) = globals.discovery() {
        flags.insert("discovery-srv".to_owned(), discovery.domain.to_owned());
        flags.insert("discovery-srv-name".to_owned(), discovery.name.to_owned());
    }
    let endpoints = Vec::from_iter(globals.endpoints().into_iter().map(without_login));
    flags.insert("endpoints".to_owned(), endpoints.join(","));
    let names = CLUSTER_FLAGS.into_iter().chain(profiles::PATH_FLAGS).chain(TLS_SWITCHES);
    let flags = names
        .chain(["max-request-bytes"])
        .filter_map(|name| Some((name, flags.get(name)?.as_str())));
    let profile = globals.profile().or(globals.used_profile.as_deref());
    let flags = profile.map(|name| ("profile", name)).into_iter().chain(flags);
    Vec::from_iter(flags.map(|(name, value)| format!(" --{name}={}", shell_word(value)))).concat()
}

/// Removes `user:password@`, which the client ignores, from an endpoint.
fn without_login(mut endpoint: String) -> String {
    let is_socket = endpoint.starts_with("unix:") || endpoint.starts_with("unixs:");
    if !is_socket && let Some(end) = endpoint.rfind('@') {
        let start = endpoint[..end].find("://").map_or(0, |scheme| scheme + "://".len());
        endpoint.replace_range(start..=end, "");
    }
    endpoint
}

/// Returns the endpoints, or else the DNS domain that lists them.
fn addresses_of(globals: &Globals) -> Vec<String> {
    match globals.discovery() {
        Some(discovery) if discovery.name.is_empty() => vec![discovery.domain.to_owned()],
        Some(discovery) => vec![format!("{} ({})", discovery.domain, discovery.name)],
        None => globals.endpoints(),
    }
}

/// Returns the addresses that `flags` would select by themselves.
fn addresses_in(root: &clap::Command, flags: &Profile) -> Result<Vec<String>, Failure> {
    let words = CLUSTER_FLAGS
        .iter()
        .filter_map(|name| Some(OsString::from(format!("--{name}={}", flags.get(*name)?))));
    let globals = parse_words(root, &Vec::from_iter(words))
        .and_then(|matches| Globals::from_arg_matches(&matches))
        .map_err(|error| Failure::error(error.to_string()))?;
    Ok(addresses_of(&globals))
}

fn are_among(addresses: &[String], others: &[String]) -> bool {
    addresses.iter().all(|it| others.iter().any(|other| host_and_port(it) == host_and_port(other)))
}

fn host_and_port(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/')
}
