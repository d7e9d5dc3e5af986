//! Names, services, their discovery APIs, and edge addresses.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod discovery;
mod edge;
mod names;
mod service_clients;
mod services;
mod services_figures;
