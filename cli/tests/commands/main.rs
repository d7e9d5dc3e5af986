//! Runs `overlayctl` against canned answers. All modules share one program, which is linked once.

mod all_or_nothing;
mod answers;
mod cluster_file;
mod definitions;
mod endpoint;
mod errors;
mod gateway_status;
mod gateway_trace;
mod golden;
mod membership;
mod mesh;
mod names;
mod policy_try;
mod replace_ca;
mod support;
mod terminal;
mod upgrade;
