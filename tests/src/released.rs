//! Outside programs that were written against released crates. The lints compile them, so a change that would break one fails there.

#![allow(
    warnings,
    unused,
    deprecated,
    irrefutable_let_patterns,
    clippy::all,
    clippy::unwrap_used,
    reason = "generated"
)]

mod release_0_3 {
    include!("../fixtures/31fcc442/api.rs.in");
}

mod release_0_4 {
    include!("../fixtures/9ffc583d/api.rs.in");
}

mod release_0_5 {
    include!("../fixtures/cdc7ad1a/api.rs.in");
}
