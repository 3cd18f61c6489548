//! `export`: prints the pairs under a prefix as JSON, one per line, for `import` or other programs.
//!
//! A line looks like `{"key": "a", "value": "1"}`, with `{"base64": …}` for binary data. A key with a lease
//! also gets the lease's ID and its TTL in seconds, which is 0 if the lease has expired.

use std::io::IsTerminal as _;

use indicatif::ProgressBar;
use kvd_base::amounts::counted;
use serde_json::json;

use crate::args::{ExportArgs, Globals};
use crate::commands::keys::lease_cache::LeaseCache;
use crate::commands::keys::pages::KeyPager;
use crate::commands::output::{bytes_to_json, notify};
use crate::commands::progress;
use crate::commands::{Session, parse_prefix_argument};
use crate::failure::Outcome;
use crate::print::Streams;

pub(crate) async fn export(globals: &Globals, args: &ExportArgs, to: &mut Streams<'_>) -> Outcome {
    let prefix = parse_prefix_argument(&args.words)?;
    let session = Session::open(globals, to).await?;
    let mut pages = KeyPager::new(&session.client, &prefix, args.rev);
    let mut leases = LeaseCache::default();
    let mut keys = 0;
    // On a terminal, the output itself shows the progress.
    let bar = if std::io::stdout().is_terminal() {
        ProgressBar::hidden()
    } else {
        progress::key_progress_bar()
    };
    loop {
        let page = pages.next().await?;
        if page.is_empty() {
            break;
        }
        leases.load(&session.client, page.iter().map(|kv| kv.lease)).await?;
        for kv in page {
            let mut line =
                json!({ "key": bytes_to_json(&kv.key), "value": bytes_to_json(&kv.value) });
            if kv.lease != 0 {
                line["lease"] = json!(format!("{:x}", kv.lease));
                line["ttl"] = json!(leases.granted_ttl(kv.lease).unwrap_or(0));
            }
            writeln!(to.out, "{line}")?;
            keys += 1;
        }
        bar.set_position(keys);
    }
    drop(bar);
    let keys = counted(keys, "key");
    notify(to, &format!("{keys} at revision {}", pages.revision))
}
