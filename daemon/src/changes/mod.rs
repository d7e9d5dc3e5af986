//! The channels that other tasks use to send changes and queries to the director.

pub mod director_handle;
pub(crate) mod layer_editor;
pub mod member_probes;
pub mod saved_driver;
