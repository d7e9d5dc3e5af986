//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod root {
    pub use crate::{MetricFamily as Family, PrometheusPage as Page};
}
