//! The ways by which other tasks ask the director for a change or an answer.

pub mod asking;
pub mod director_handle;
pub(crate) mod layer_editor;
