//! The threads that talk to overlayd over its control socket.
//!
//! One follows the daemon's tables: [`follower`] has the loop, and [`sites`] and [`mesh`] say what to do with an
//! update. Another thread reports, and in the mesh a third looks tickets up.

mod connection;
mod follower;
mod mesh;
mod reporter;
mod sites;
#[cfg(test)]
mod tests;

pub(crate) use follower::TablesOrigin;
pub(crate) use mesh::{WhenUnneeded, follow_mesh, own_addresses};
pub(crate) use reporter::report;
pub(crate) use sites::follow_sites;
