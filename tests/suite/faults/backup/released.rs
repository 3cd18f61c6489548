//! Backups that earlier releases wrote, in `tests/released/VERSION-COMMIT/backups`. They have 158 revisions,
//! a compaction at 100, a lease and two users.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use kvd_mvcc::Table;

use super::{names, open, read, restore};

#[test]
fn backups_of_every_release_restore() -> Result<()> {
    for (release, kind, hash) in [
        ("0.1.0-6ceb49b", "plain", 3_281_164_877),
        ("0.1.0-6ceb49b", "encrypted", 214_053_596),
        ("0.2.0-c068d1a", "plain", 3_164_953_831),
        ("0.2.0-c068d1a", "encrypted", 294_779_145),
        ("0.3.0-75f6d79", "plain", 3_103_185_315),
        ("0.3.0-75f6d79", "encrypted", 1_795_024_842),
        ("0.4.0-50dc2ab", "plain", 3_932_786_618),
        ("0.4.0-50dc2ab", "encrypted", 2_708_786_769),
        ("0.5.0-80a9477", "plain", 3_917_513_515),
        ("0.5.0-80a9477", "encrypted", 3_888_541_303),
        ("0.6.0-fa9f61e", "plain", 3_094_870_589),
        ("0.6.0-fa9f61e", "encrypted", 1_621_692_450),
        ("0.7.0-2c7d5ff", "plain", 435_084_688),
        ("0.7.0-2c7d5ff", "encrypted", 1_359_456_914),
        ("0.8.0-02b6633", "plain", 863_584_325),
        ("0.8.0-02b6633", "encrypted", 4_149_200_209),
        ("0.9.0-12d7205", "plain", 3_302_455_936),
        ("0.9.0-12d7205", "encrypted", 3_368_326_904),
        ("0.10.0-07fe9f6", "plain", 2_557_478_978),
        ("0.10.0-07fe9f6", "encrypted", 2_564_268_960),
        ("0.11.0-a137ee5", "plain", 2_768_883_163),
        ("0.11.0-a137ee5", "encrypted", 3_361_480_958),
    ] {
        let folder = tempfile::tempdir()?;
        let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join(format!("released/{release}/backups/{kind}.tar.gz"));
        ensure!(
            Command::new("tar")
                .arg("-xzf")
                .arg(archive)
                .current_dir(folder.path())
                .status()?
                .success()
        );
        let url = format!("file://{}/place", folder.path().display());
        let key = format!("--backup-key-file={}/key", folder.path().display());
        let key = Vec::from_iter((kind == "encrypted").then_some(&*key));
        let newest = folder.path().join("newest");
        let older = folder.path().join("older");
        restore(&url, &key, &newest, &[])?;
        let store = open(&newest)?;
        let restored = store.hash_history(0)?;
        ensure!((restored.revision, restored.hash) == (158, hash), "{restored:?}");
        ensure!(
            names(&store, Table::AuthUsers) == ["alice", "root"]
                && names(&store, Table::Lease).len() == 1
        );
        store.close();
        restore(&url, &[&key[..], &["--revision=105"]].concat(), &older, &[])?;
        ensure!(read(&older, "key/1")? == (105, Some("value 1".to_owned())));
    }
    Ok(())
}
