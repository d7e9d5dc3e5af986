//! Sites on this host: their definitions and file, the task that plans them, and the link to the host's proxy.

mod keeper;
mod link;
mod state;

pub(crate) use keeper::{ASK_EVERY, MAX_PAUSE, START_TIME, SiteKeeper, next_revision};
pub(crate) use state::SiteState;
