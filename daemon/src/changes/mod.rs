//! The channels that other tasks use to send changes and queries to the director.

pub(crate) mod director_handle;
pub(crate) mod layer_editor;
pub(crate) mod member_probes;
pub(crate) mod saved_driver;
