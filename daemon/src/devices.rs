//! This host's part in keeping devices connected: their addresses, their last contacts, and the task that looks after both.

mod contacts;
mod reservations;
mod task;

pub(crate) use self::contacts::DeviceContacts;
pub(crate) use self::reservations::{DeviceReservations, device_of};
pub(crate) use self::task::DeviceTask;
