//! Logs of etcd with any content, for `fuzz/` and this module's tests. Reading them must never panic.

use std::fs;

use bytes::Bytes;
use prost::Message;

use super::cluster::Cluster;
use super::messages::Record;
use super::request::{changes_v2, command};
use super::wal::Log;

/// Reads a log. With an odd first byte the rest is the file. Otherwise it is records with a byte for
/// the kind and one for the length, which get the checksums that they need.
pub fn log(data: &[u8]) {
    let Some((is_raw, mut data)) = data.split_first() else {
        return;
    };
    let mut file = Vec::new();
    let mut crc = 0;
    while let Some(([kind, length], rest)) = data.split_first_chunk()
        && is_raw % 2 == 0
    {
        let (payload, rest) = rest.split_at(rest.len().min((*length).into()));
        data = rest;
        crc = frame((kind % 8).into(), crc, payload, &mut file);
    }
    file.extend(data);
    let dir = tempfile::tempdir().expect("a folder for the log");
    let name = format!("{:016x}-{:016x}.wal", 0, 0);
    fs::write(dir.path().join(name), file).expect("the log is written");
    for after in [0, 3, u64::MAX] {
        let Ok(log) = Log::read(dir.path(), after) else {
            continue;
        };
        let mut cluster = Cluster::default();
        for entry in log.after(after).unwrap_or_default() {
            let _is_write = changes_v2(entry);
            let _unknown = command(entry, &mut cluster);
        }
        assert!(log.range(after).all(|entry| entry.index > after));
    }
}

/// Writes a record as etcd does. `crc` is the checksum up to there. Returns the one after it.
pub(super) fn frame(kind: i64, crc: u32, data: &[u8], out: &mut Vec<u8>) -> u32 {
    let crc = crc32c::crc32c_append(crc, data);
    let record = Record { kind, crc, data: Bytes::copy_from_slice(data) }.encode_to_vec();
    let padding = record.len().next_multiple_of(8) - record.len();
    let flags = if padding > 0 { 0x80 | padding } else { 0 };
    let length = record.len() as u64 | (flags as u64) << 56;
    out.extend(length.to_le_bytes());
    out.extend(record);
    out.resize(out.len() + padding, 0);
    crc
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::etcd::messages::{Entry, RaftRequest, Request, SnapshotRecord};

    /// Entries and snapshots with the numbers at which sums overflow.
    fn payload() -> impl Strategy<Value = (u8, Vec<u8>)> {
        let number = || prop_oneof![0..6_u64, Just(u64::MAX), Just(u64::MAX - 1), any::<u64>()];
        let request =
            RaftRequest { header: None, request: Some(Request::Compaction(Default::default())) };
        let data =
            prop_oneof![Just(Vec::new()), Just(request.encode_to_vec()), vec(any::<u8>(), 0..40)];
        prop_oneof![
            (0..3_i32, number(), number(), data).prop_map(|(kind, term, index, data)| {
                let data = data.into();
                let entry = Entry { kind, term, index, data };
                (2, entry.encode_to_vec())
            }),
            (number(), number())
                .prop_map(|(index, term)| (5, SnapshotRecord { index, term }.encode_to_vec())),
            (any::<u8>(), vec(any::<u8>(), 0..40)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn no_log_panics(
            is_raw in any::<bool>(),
            records in vec(payload(), 0..12),
            cut in 0..400_usize,
        ) {
            let mut data = vec![0];
            for (kind, payload) in records {
                data.extend([kind, payload.len() as u8]);
                data.extend(payload);
            }
            log(&data);
            data[0] = is_raw.into();
            data.truncate(data.len().min(cut).max(1));
            log(&data);
        }
    }
}
