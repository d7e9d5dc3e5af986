//! The figures of `cargo lab soak transport`: sites and the mesh at a distance, at a server's idle timeout, and in a crowd.

mod crowds;
mod keep_alive;
mod rates;
mod testbed;

use crate::figures::Row;

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "upload", about: "a distant upload over HTTP/2 is as fast as through Traefik", run: rates::upload },
    Row { name: "grpc", about: "a distant gRPC stream is nearly as fast as without the mesh", run: rates::grpc },
    Row { name: "keep-alive", about: "no POST fails at gunicorn's idle timeout", run: keep_alive::run },
    Row { name: "crowds", about: "a client is served beside crowds that hold on to the proxy", run: crowds::holding },
    Row { name: "buffers", about: "a client is served beside crowds that fill all buffers", run: crowds::filling },
];
