//! Prints answers in the formats of etcdutl.

use std::io::Write;

use kvd_base::go;
use kvd_bbolt::SnapshotStatus;
use serde_json::json;

use crate::args::Format;
use crate::commands::hashkv::HashKv;
use crate::failure::{BAD_FEATURE, Failure, Outcome};

pub(crate) fn status(status: &SnapshotStatus, format: Format, out: &mut dyn Write) -> Outcome {
    let row = vec![
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.keys.to_string(),
        go::size(status.size),
        status.version.clone(),
    ];
    match format {
        Format::Simple => writeln!(out, "{}", row.join(", "))?,
        Format::Table => {
            let header = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
            write!(out, "{}", go::table(&header, &[row]))?;
        }
        Format::Json => {
            let json = json!({
                "hash": status.hash,
                "revision": status.revision,
                "totalKey": status.keys,
                "totalSize": status.size,
                "version": status.version,
            });
            writeln!(out, "{json}")?;
        }
        Format::Fields => {
            writeln!(out, "\"Hash\" : {}", status.hash)?;
            writeln!(out, "\"Revision\" : {}", status.revision)?;
            writeln!(out, "\"Keys\" : {}", status.keys)?;
            writeln!(out, "\"Size\" : {}", status.size)?;
            writeln!(out, "\"Version\" : {}", status.version)?;
        }
        Format::Protobuf => return unsupported(),
    }
    Ok(())
}

pub(crate) fn hashkv(hash: &HashKv, format: Format, out: &mut dyn Write) -> Outcome {
    let row = vec![
        hash.hash.to_string(),
        hash.hash_revision.to_string(),
        hash.compact_revision.to_string(),
    ];
    match format {
        Format::Simple => writeln!(out, "{}", row.join(", "))?,
        Format::Table => {
            let header = ["HASH", "HASH REVISION", "COMPACT REVISION"];
            write!(out, "{}", go::table(&header, &[row]))?;
        }
        Format::Json => writeln!(out, "{}", serde_json::to_string(hash)?)?,
        Format::Fields => {
            writeln!(out, "\"Hash\" : {}", hash.hash)?;
            writeln!(out, "\"Hash revision\" : {}", hash.hash_revision)?;
            writeln!(out, "\"Compact revision\" : {}", hash.compact_revision)?;
        }
        Format::Protobuf => return unsupported(),
    }
    Ok(())
}

fn unsupported() -> Outcome {
    Err(Failure::with_code(BAD_FEATURE, "protobuf not supported as output format"))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Output of etcdutl 3.7.1 for a snapshot of one key.
    #[test]
    fn a_status_looks_as_in_etcdutl() {
        let snapshot = SnapshotStatus {
            hash: 1_959_660_434,
            revision: 2,
            keys: 1,
            size: 20_480,
            version: "3.7.0".into(),
        };
        let text = |format| {
            let mut out = Vec::new();
            status(&snapshot, format, &mut out).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(text(Format::Simple), "74ce0b92, 2, 1, 20 kB, 3.7.0\n");
        assert_eq!(
            text(Format::Json),
            "{\"hash\":1959660434,\"revision\":2,\"totalKey\":1,\"totalSize\":20480,\
             \"version\":\"3.7.0\"}\n"
        );
        assert_eq!(
            text(Format::Fields),
            "\"Hash\" : 1959660434\n\"Revision\" : 2\n\"Keys\" : 1\n\"Size\" : 20480\n\
             \"Version\" : 3.7.0\n"
        );
        let table = "\
┌──────────┬──────────┬────────────┬────────────┬─────────┐
│   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │
├──────────┼──────────┼────────────┼────────────┼─────────┤
│ 74ce0b92 │        2 │          1 │      20 kB │   3.7.0 │
└──────────┴──────────┴────────────┴────────────┴─────────┘
";
        assert_eq!(text(Format::Table), table);
        let refused = status(&snapshot, Format::Protobuf, &mut Vec::new()).unwrap_err();
        assert_eq!(refused.code, BAD_FEATURE);
    }

    #[test]
    fn a_hash_looks_as_in_etcdutl() {
        let hash = HashKv { hash: 3_628_877_040, hash_revision: 2, compact_revision: -1 };
        let mut out = Vec::new();
        hashkv(&hash, Format::Simple, &mut out).unwrap();
        hashkv(&hash, Format::Json, &mut out).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "3628877040, 2, -1\n\
             {\"hash\":3628877040,\"hashRevision\":2,\"compactRevision\":-1}\n"
        );
    }
}
