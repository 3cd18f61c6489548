//! Helpers below gRPC and the store: IDs, files, the clock, tasks, escaping, rates, URLs and Go's formats.

pub mod amounts;
pub mod clock;
pub mod directory;
pub mod disk_calls;
pub mod escape;
pub mod go;
pub mod ids;
pub mod log_limit;
pub mod os_error;
pub mod part_file;
pub mod refusal_log;
pub mod secret;
pub mod seed;
pub mod settings_file;
pub mod tasks;
pub mod text_file;
pub mod token_bucket;
pub mod urls;
