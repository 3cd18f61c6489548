//! Certificate chains, as clients and servers present them.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    kvd_tls::fuzzing::certificate_chain(data);
});
