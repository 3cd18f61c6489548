//! Frames of an HTTP/2 client.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| kvd_http2::fuzzing::fuzz_frames(data));
