//! Compares exchanges through the proxy with the same exchanges without it.
