//! This host's part in keeping devices connected: their addresses, their last contacts, and the task that looks after both.

mod contacts;
mod keeper;
mod reservations;

pub(crate) use self::contacts::Contacts;
pub(crate) use self::keeper::DeviceKeeper;
pub(crate) use self::reservations::{Reservations, device_of};
