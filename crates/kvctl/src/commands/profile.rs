//! profile add, use, list, remove: names for endpoints and certificates.

use std::ffi::OsString;

use crate::args::ProfileCommand;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;
use crate::profiles::Profiles;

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
            profiles.profiles.insert(name.clone(), args.flags.clone());
            profiles.current.get_or_insert(name);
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

fn single_arg(words: &[OsString]) -> Result<String, Failure> {
    match words {
        [name] if !name.is_empty() => Ok(name.to_string_lossy().into_owned()),
        _ => Err(Failure::bad_args("expected one profile name")),
    }
}
