//! Helpers that know nothing of gRPC or the store: files, escaping, amounts, URLs and Go's formats.

pub mod amounts;
pub mod directory;
pub mod escape;
pub mod go;
pub mod secret;
pub mod settings_file;
pub mod text_file;
pub mod urls;
