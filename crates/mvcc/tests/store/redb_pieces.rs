//! The long values of format 2, which 0.1.0 cut into pieces that fill redb's pages.

use bytes::Bytes;
use kvd_mvcc::backend::redb::Redb;
use kvd_mvcc::backend::{Backend, Page};
use redb::{Database, TableDefinition};

const FIRST: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("kvd");
const REST: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("kvd.rest");

/// Keys, and the lengths of their pieces. A page has 12 bytes of overhead beside the key and the piece, and
/// the key of a further piece is one byte longer.
const VALUES: [(&str, &[usize]); 5] = [
    ("a", &[100]),
    ("b", &[4083]),
    ("c", &[4083, 1]),
    ("d", &[8179, 4082]),
    ("e", &[32755, 8178, 4082, 700]),
];

#[test]
fn the_pieces_of_a_long_value_are_joined() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let database = Database::create(dir.path().join("data.redb")).expect("created");
    let txn = database.begin_write().expect("a transaction");
    let mut expected = Vec::new();
    for (key, lengths) in VALUES {
        let mut value = Vec::new();
        for (number, length) in (0_u8..).zip(lengths) {
            let piece = vec![number; *length];
            let (table, piece_key) = match number.checked_sub(1) {
                None => (FIRST, key.as_bytes().to_vec()),
                Some(suffix) => (REST, [key.as_bytes(), &[suffix]].concat()),
            };
            let mut table = txn.open_table(table).expect("a table");
            table.insert(&piece_key[..], &piece[..]).expect("inserted");
            value.extend(piece);
        }
        expected.push((Bytes::from(key), Bytes::from(value)));
    }
    txn.commit().expect("committed");
    drop(database);

    let engine = Redb::open(dir.path(), 1 << 20).expect("open");
    assert!(engine.scan(b"a", b"z", Page::pairs(usize::MAX)).expect("scan") == expected);
    for (key, value) in expected {
        assert!(engine.get(&key).expect("read") == Some(value), "the value of {key:?}");
    }
}
