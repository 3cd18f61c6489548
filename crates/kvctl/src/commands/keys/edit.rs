//! edit: changes a value in an editor, and writes it only if the key has not changed since.

use std::io::Write as _;
use std::process::Command;

use kvd_base::escape::shell_word;
use kvd_client::{Compare, GetOptions, Op, PutOptions, Txn};
use tempfile::NamedTempFile;

use super::format::ValueFormat;
use crate::args::{EditArgs, Globals};
use crate::commands::output::{confirm, excerpt};
use crate::commands::{Session, bytes};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn edit(globals: &Globals, args: &EditArgs, to: &mut Streams<'_>) -> Outcome {
    let [key] = &args.words[..] else {
        return Err(Failure::bad_args("edit requires exactly one key"));
    };
    let key = bytes(key);
    let session = Session::open(globals, to).await?;
    let before = session.client.get(&key, GetOptions::new()).await?.kvs.into_iter().next();
    let old = before.as_ref().map(|kv| kv.value.clone()).unwrap_or_default();
    let format = ValueFormat::detect(&old);
    let mut file =
        tempfile::Builder::new().prefix("kvctl-").suffix(format.file_extension()).tempfile()?;
    file.write_all(&old)?;
    file.flush()?;
    run_editor(&file)?;
    let mut new = std::fs::read(file.path())
        .map_err(|error| Failure::error(format!("the edited file cannot be read: {error}")))?;
    if !old.ends_with(b"\n") && new.ends_with(b"\n") {
        new.pop(); // added by the editor
    }
    // As with git, emptying the file cancels the edit.
    if new.is_empty() && !old.is_empty() {
        let end_of_flags = if key.starts_with(b"-") { "-- " } else { "" };
        let key = format!("{end_of_flags}{}", shell_word(&key));
        return Err(Failure::error("the file is empty: nothing was written").with_details(
            format!(
                "`kvctl put {key} ''` stores an empty value, and `kvctl del {key}` removes the key.\n"
            ),
        ));
    }
    if new == old[..] {
        writeln!(to.err, "{} was not changed.", excerpt(&key))?;
        return Ok(());
    }
    if let Some(syntax_error) = format.syntax_error(&new).map(|error| error.message)
        && !confirm(&format!("{syntax_error}. Save it anyway?"), to)?
    {
        return Err(keep_draft(file, Failure::error(syntax_error)));
    }
    let old_revision = before.as_ref().map_or(0, |kv| kv.mod_revision);
    let options = match before {
        Some(_) => PutOptions::new().ignore_lease(),
        None => PutOptions::new(),
    };
    let txn = Txn::new()
        .when([Compare::mod_revision(&key).equal(old_revision)])
        .and_then([Op::put(&key, new, options)]);
    // The old connection may be gone after a long edit.
    let client = session.new_client(globals, session.endpoints())?;
    let response = client.txn(txn).await;
    match response {
        Ok(response) if response.succeeded => Ok(writeln!(to.out, "OK")?),
        Ok(_) => {
            let message = "another client changed the key while you were editing it";
            Err(keep_draft(file, Failure::error(message)))
        }
        Err(error) => Err(keep_draft(file, Failure::of_write(error))),
    }
}

/// Starts `$VISUAL`, `$EDITOR` or vi, which may have arguments, and waits until it ends.
fn run_editor(file: &NamedTempFile) -> Outcome {
    let named = ["VISUAL", "EDITOR"].iter().filter_map(|name| std::env::var(name).ok());
    let editor = named
        .into_iter()
        .find(|editor| !editor.trim().is_empty())
        .unwrap_or_else(|| "vi".to_owned());
    let status = Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(file.path())
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(Failure::error(format!("{editor} failed with {status}: nothing was written")))
    }
}

/// Keeps the edited file instead of deleting it, and adds its path to `failure`.
fn keep_draft(file: NamedTempFile, failure: Failure) -> Failure {
    let outcome = if failure.is_unanswered {
        "Check the key with `kvctl get`."
    } else {
        "Nothing was written."
    };
    failure.append_details(&match file.keep() {
        Ok((_, path)) => format!("{outcome} Your text is in {}\n", path.display()),
        Err(error) => format!("{outcome} Your text could not be kept: {error}\n"),
    })
}
