//! The entry point of libFuzzer.

#![no_main]

/// Runs one input. A panic cannot leave this function, so it aborts, and libFuzzer keeps the input.
#[unsafe(no_mangle)]
unsafe extern "C" fn LLVMFuzzerTestOneInput(input: *const u8, length: usize) -> i32 {
    // Safety: libFuzzer passes this many bytes.
    quorate_lua::fuzz::check(unsafe { std::slice::from_raw_parts(input, length) });
    0
}
