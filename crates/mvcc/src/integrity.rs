//! Finds damage and differences: checksums, digests, hashes and the scrub.

pub(crate) mod crc_combine;
pub(crate) mod engine_check;
pub(crate) mod hash_kv;
pub(crate) mod inspect;
pub(crate) mod local_digest;
pub(crate) mod logical_digest;
pub(crate) mod scrub;
