//! profile add, use, list, remove: names for endpoints and certificates.

use std::ffi::OsString;

use crate::args::ProfileCommand;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;
use crate::profiles::{PATH_FLAGS, Profile, Profiles};

pub(crate) fn profile(command: &ProfileCommand, to: &mut Streams<'_>) -> Outcome {
    let mut profiles = Profiles::load()?;
    match command {
        ProfileCommand::Add(args) => {
            let name = single_arg(&args.words)?;
            if args.flags.is_empty() {
                let message = "profile add saves the global flags on its command line, such as \
                    --endpoints, --cacert and --user: specify at least one";
                return Err(Failure::bad_args(message));
            }
            let flags = with_absolute_paths(args.flags.clone())?;
            let old_flags = profiles.profiles.insert(name.clone(), flags).unwrap_or_default();
            let is_first = profiles.current.is_none();
            profiles.current.get_or_insert_with(|| name.clone());
            profiles.save()?;
            let dropped_flags = old_flags.iter().filter(|(flag, value)| {
                !value.is_empty() && args.flags.get(*flag).is_none_or(String::is_empty)
            });
            let list =
                Vec::from_iter(dropped_flags.map(|(flag, _)| format!("--{flag}"))).join(", ");
            if !list.is_empty() {
                writeln!(
                    to.err,
                    "Replaced the profile {name}, which drops {list}. To keep a setting, repeat the command \
                     with its flag."
                )?;
            }
            if is_first {
                writeln!(
                    to.err,
                    "Selected the profile {name} for all later commands. To select none, run `kvctl profile use`."
                )?;
            }
            return Ok(());
        }
        ProfileCommand::Use(words) => {
            profiles.current = match &words.words[..] {
                [] => None,
                words => Some(single_arg(words)?),
            };
            profiles.find(None)?;
        }
        ProfileCommand::List(_) => {
            for (name, flags) in &profiles.profiles {
                let mark = if profiles.current.as_ref() == Some(name) { '*' } else { ' ' };
                let endpoints = flags.get("endpoints").map_or("", String::as_str);
                writeln!(to.out, "{mark} {name}  {endpoints}")?;
            }
            return Ok(());
        }
        ProfileCommand::Remove(words) => {
            let name = single_arg(&words.words)?;
            profiles.find(Some(&name))?;
            profiles.profiles.remove(&name);
            profiles.current.take_if(|current| *current == name);
        }
    }
    profiles.save()
}

/// Makes a profile usable from any directory. Links are not resolved, because rotation often replaces them.
fn with_absolute_paths(mut profile: Profile) -> Result<Profile, Failure> {
    for (flag, value) in profile
        .iter_mut()
        .filter(|(flag, value)| PATH_FLAGS.contains(&flag.as_str()) && !value.is_empty())
    {
        let path = std::path::absolute(&*value)
            .map_err(|error| Failure::bad_args(format!("--{flag}={value:?}: {error}")))?;
        *value = path.to_string_lossy().into_owned();
    }
    Ok(profile)
}

fn single_arg(words: &[OsString]) -> Result<String, Failure> {
    match words {
        [name] if !name.is_empty() => Ok(name.to_string_lossy().into_owned()),
        _ => Err(Failure::bad_args("expected one profile name")),
    }
}
