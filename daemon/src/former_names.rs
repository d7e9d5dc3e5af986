//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod health_doctor {
    pub use crate::health::doctor::describe_route as route_words;
}

pub(crate) mod health_doctor_facts {
    pub use crate::health::doctor::facts::describe_route as route_words;
}
