//! The entry point for libFuzzer. It runs the target that `OVERLAY_FUZZ_TARGET` names.
//!
//! This file is not part of the workspace. `cargo lab soak fuzz` builds it in a package of its own.

#![no_main]

use std::sync::LazyLock;

use overlay_fuzz::Body;

static BODY: LazyLock<Body> = LazyLock::new(|| {
    let name = std::env::var("OVERLAY_FUZZ_TARGET").unwrap_or_default();
    overlay_fuzz::target(&name).expect("OVERLAY_FUZZ_TARGET names a target")
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| BODY(bytes));
