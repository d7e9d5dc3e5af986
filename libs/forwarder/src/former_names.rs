//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod fast_path {
    pub use crate::fast_path::FastPathStats as Figures;
}

pub(crate) mod flow_events {
    pub use crate::flow_events::FlowEventQueue as SightingQueue;
}

pub(crate) mod peers {
    pub use crate::peers::SendPath as Way;
}

pub(crate) mod root {
    pub use crate::flow_events as sightings;
}

pub(crate) mod shared {
    pub use crate::shared::LoopCounters as TurnCounters;
}

pub(crate) mod underlay_route {
    pub use crate::underlay::route::locate as whereabouts;
}
