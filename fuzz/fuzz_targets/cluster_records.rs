#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| weft_tests::fuzz::cluster_records(bytes));
