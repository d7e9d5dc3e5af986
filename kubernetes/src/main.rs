//! `overlay-kubernetes`.

fn main() {}
