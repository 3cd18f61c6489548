//! Text as Go prints and reads it, because etcdctl's input and output are Go's, byte for byte.

pub(crate) mod argify;
pub(crate) mod duration;
pub(crate) mod json;
