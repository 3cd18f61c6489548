//! find: the keys that contain a text in their name or their value.

use kvd_base::amounts::counted;
use kvd_client::KeyValue;
use kvd_viewer::Viewer;
use serde_json::json;

use super::pages::KeyPager;
use crate::args::{FindArgs, Globals};
use crate::commands::output::{bytes_to_json, excerpt, key_excerpt, notify, wants_json};
use crate::commands::progress;
use crate::commands::{Session, bytes, parse_prefix_argument};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn find(globals: &Globals, args: &FindArgs, to: &mut Streams<'_>) -> Outcome {
    let [text, below @ ..] = &args.words[..] else {
        return Err(Failure::bad_args("find takes a search string and an optional prefix"));
    };
    let json = wants_json(globals)?;
    let text = bytes(text).to_ascii_lowercase();
    let prefix = parse_prefix_argument(below)?;
    let viewer = args.view.viewer()?;
    let session = Session::open(globals, to).await?;
    let mut pages = KeyPager::new(&session.client, &prefix, 0);
    if args.keys_only {
        pages = pages.keys_only();
    }
    let bar = progress::key_progress_bar();
    let mut count = 0;
    loop {
        let page = pages.next().await?;
        if page.is_empty() {
            break;
        }
        bar.inc(page.len() as u64);
        count += bar.suspend(|| write_matches(&page, &text, json, &viewer, to))?;
    }
    drop(bar);
    let keys = counted(count, "key");
    notify(to, &format!("{keys} at revision {}", pages.revision))?;
    match count {
        0 => Err(Failure::silent(crate::failure::ERROR)),
        _ => Ok(()),
    }
}

/// Writes the pairs that contain `text`, and returns their number.
fn write_matches(
    page: &[KeyValue],
    text: &[u8],
    json: bool,
    viewer: &Viewer,
    to: &mut Streams<'_>,
) -> Result<u64, Failure> {
    let mut count = 0;
    for kv in page {
        match find_matching_line(&viewer.text(&kv.value), text) {
            None if find_matching_line(&kv.key, text).is_none() => continue,
            _ if json => {
                let key = bytes_to_json(&kv.key);
                let value = bytes_to_json(&kv.value);
                writeln!(to.out, "{}", json!({ "key": key, "value": value }))?;
            }
            Some(line) => writeln!(to.out, "{}: {}", key_excerpt(&kv.key), excerpt(line))?,
            None => writeln!(to.out, "{}", key_excerpt(&kv.key))?,
        }
        count += 1;
    }
    to.out.flush()?;
    Ok(count)
}

/// Returns the first line that contains `text`, ignoring ASCII case. The line is trimmed.
fn find_matching_line<'v>(value: &'v [u8], text: &[u8]) -> Option<&'v [u8]> {
    let mut lines = value.split(|byte| *byte == b'\n');
    lines
        .find(|line| {
            text.is_empty() || line.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text))
        })
        .map(<[u8]>::trim_ascii)
}

#[cfg(test)]
mod tests {
    use super::find_matching_line;

    #[test]
    fn the_line_of_a_text_is_found_in_any_case() {
        let value = b"a: 1\n  Color: Blue\n";
        assert_eq!(find_matching_line(value, b"color"), Some(&b"Color: Blue"[..]));
        assert_eq!(find_matching_line(value, b"red"), None);
        assert_eq!(find_matching_line(b"", b"red"), None);
    }
}
